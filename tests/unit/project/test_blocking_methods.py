"""The generated methods of the blocking client are current, and editors understand them."""

import inspect

import pytest

import artemis.client
from tests.support.paths import ROOT
from tools import blocking_methods

OBJECTS = {
    "ArtemisClient": "client",
    "Registration": "client.register(instance)",
    "Session": "client.session()",
    "Lock": "client.lock('name')",
    "Campaign": "client.campaign('name')",
    "Keys": "client.keys",
}
"""How an application gets an object of each blocking class."""


def public_methods(class_name):
    members = inspect.getmembers(getattr(artemis.client, class_name), inspect.isfunction)
    return {name: method for name, method in members if not name.startswith("_")}


def parameters(method):
    return [(each.name, each.kind, each.default) for each in inspect.signature(method).parameters.values()]


@pytest.mark.slow
@pytest.mark.parametrize("file", blocking_methods.CLASSES)
def test_the_generated_code_is_current(file):
    source = (blocking_methods.CLIENT / file).read_text("utf-8")
    assert source == blocking_methods.generate(file, source), "run make fix"


@pytest.mark.parametrize("class_name", OBJECTS)
def test_a_blocking_class_has_the_methods_of_its_counterpart(class_name):
    blocking = {name: parameters(method) for name, method in public_methods(class_name).items()}
    asynchronous = {name: parameters(method) for name, method in public_methods(f"Async{class_name}").items()}
    assert blocking == asynchronous, "run make fix"


@pytest.mark.ci_sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("opening", ["with ArtemisClient([]) as client: ", "client = ArtemisClient.from_env()\n"])
@pytest.mark.parametrize(("class_name", "expression"), OBJECTS.items())
def test_jedi_completes_each_method_with_its_signature_and_docstring(opening, class_name, expression):
    import jedi

    def typed(text):
        code = f"from artemis.client import ArtemisClient\n{opening}{expression}.{text}"
        return jedi.Script(code, project=jedi.Project(ROOT), environment=jedi.InterpreterEnvironment())

    completions = {each.name: each for each in typed("").complete()}
    for name, method in public_methods(class_name).items():
        assert completions[name].docstring(raw=True) == inspect.getdoc(method)
        (signature,) = typed(f"{name}(").get_signatures()
        assert ["self", *(each.name for each in signature.params)] == list(inspect.signature(method).parameters)
