"""The image's defaults rank below a settings file, and no deployment chooses the access mode for its user."""

import tomllib

import pytest
import yaml

from artemis.api.config.sources import LiveSettings, load, read
from artemis.api.config.table import ConfigError
from artemis.api.programs.cli import tools
from tests.support.image import image_environment
from tests.support.paths import ROOT

ADVERTISE = {"ARTEMIS_ADVERTISE": "http://localhost:8080"}


@pytest.fixture
def image(tmp_path):
    """The variables of the image, with its volume in ``tmp_path``."""
    return image_environment() | {"ARTEMIS_IMAGE_DATA_DIR": str(tmp_path / "node")}


def with_data(directory):
    directory.mkdir()
    (directory / "journal-0000000000000001.log").touch()


def settings_file(tmp_path):
    path = tmp_path / "member.toml"
    path.write_text(f'access = "enforce"\ndata_dir = "{tmp_path / "chosen"}"\n')
    return str(path)


def test_the_image_sets_no_variable_that_overrides_a_file():
    assert not [name for name in image_environment() if name.startswith("ARTEMIS_") and "_IMAGE_" not in name]


def test_the_file_of_tls_init_wins_over_the_image(tmp_path, image):
    assert tools.main(["tls", "init", str(tmp_path / "cluster"), "n1=10.0.0.1:8443"]) == 0
    config = load({}, image, str(tmp_path / "cluster" / "n1" / "member.toml"))
    assert (config.http.access.mode, config.data_dir, config.listen) == (
        "enforce",
        tmp_path / "cluster/n1/data",
        "10.0.0.1:8443",
    )
    assert (config.log_format, config.http.probe_listen) == ("json", "0.0.0.0:8081"), "the other defaults still apply"


def test_a_variable_still_wins_over_the_file(tmp_path, image):
    config = load({}, image | ADVERTISE | {"ARTEMIS_ACCESS": "warn"}, settings_file(tmp_path))
    assert config.http.access.mode == "warn"


@pytest.mark.parametrize("others", [{}, {"ARTEMIS_INSECURE": "true"}, {"ARTEMIS_ACCESS": ""}])
def test_the_image_does_not_start_until_the_access_mode_is_chosen(image, others):
    with pytest.raises(ConfigError, match="access is not set, and the image has no default"):
        load({}, image | ADVERTISE | others)
    for mode in ("warn", "enforce"):
        assert load({"access": mode}, image | ADVERTISE | others).http.access.mode == mode


def test_a_file_that_leaves_the_data_in_the_images_directory_behind_is_refused(tmp_path, image, monkeypatch, capsys):
    path = settings_file(tmp_path)
    with_data(tmp_path / "node")
    with pytest.raises(ConfigError, match=f"{tmp_path / 'chosen'} has no data, but .* {tmp_path / 'node'} has"):
        LiveSettings(lambda: read({}, image | ADVERTISE, path))
    for name, value in (image | ADVERTISE).items():
        if name.startswith("ARTEMIS_"):
            monkeypatch.setenv(name, value)
    assert tools.main(["config", "check", path]) == 2
    assert "has no data" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("directories", "flags"), [([], {}), (["node", "chosen"], {}), (["node"], {"data_dir": "elsewhere"})]
)
def test_a_new_node_and_one_that_has_moved_on_purpose_start(tmp_path, image, directories, flags):
    for name in directories:
        with_data(tmp_path / name)
    live = LiveSettings(lambda: read(flags, image | ADVERTISE, settings_file(tmp_path)))
    assert live.config.data_dir.name == flags.get("data_dir", "chosen")


def test_the_example_of_a_member_requires_tokens():
    assert tomllib.loads((ROOT / "configs" / "member.toml").read_text("utf-8"))["access"] == "enforce"


def test_the_manifests_choose_no_access_mode_but_show_how():
    def variables(text):
        (container,) = yaml.safe_load(text)["spec"]["template"]["spec"]["containers"]
        return {each["name"]: each.get("value") for each in container["env"]}

    text = (ROOT / "configs" / "kubernetes" / "members.yaml").read_text("utf-8")
    assert "ARTEMIS_ACCESS" not in variables(text)
    assert variables(text.replace("# - {name", "- {name"))["ARTEMIS_ACCESS"] == "enforce"
