"""A pod registers with the token of its service account, which the real API server has issued."""

import pytest

from artemis.api.programs.cli import tools
from artemis.client import Actor, ArtemisClient, Instance, Refused
from jepsen_lite.cluster import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_a_service_account_registers_its_own_services(plane, tmp_path, capsys):
    namespace = plane.create_namespace("shop")
    plane.create(namespace, "serviceaccounts", {"metadata": {"name": "cart"}})
    subject = "system:serviceaccount:shop:cart"

    def jwt(account, *audiences):
        request = {"spec": {"audiences": audiences}}
        return plane.create(namespace, f"serviceaccounts/{account}/token", request)["status"]["token"]

    with Cluster(tmp_path / "registry", size=1, arguments=["--access=enforce"]) as cluster:
        server = cluster.addresses["n1"].url
        admin = cluster.data_dir("n1") / "admin-token"

        def artemis(command, token_file=admin):
            return tools.main([*command.split(), f"--server={server}", f"--token-file={token_file}", "--timeout=30s"])

        # The API server gives its keys to every service account, but not to anonymous callers.
        (tmp_path / "bearer").write_text(jwt("default"))
        add = f"issuer add k8s --url {plane.url} --audience artemis --ca-file {plane.directory}/certs/apiserver.crt"
        assert artemis(add) != 0
        assert artemis(f"{add} --bearer-file {tmp_path / 'bearer'}") == 0
        assert artemis(f"token create cart --issuer k8s --claim sub={subject} --right register --service shop-") == 0

        (tmp_path / "projected").write_text(jwt("cart", "artemis"))
        capsys.readouterr()
        assert artemis("whoami", tmp_path / "projected") == 0
        assert subject in capsys.readouterr().out

        cart = Instance(service_id="shop-cart", instance_id="a", url="http://127.0.0.1:1/")
        with ArtemisClient([server], token=jwt("cart", "artemis")) as client:
            client.register(cart)
            assert [event.actor for event in client.history(actor=subject)] == [Actor("cart", subject)]
            with pytest.raises(Refused, match="may not register"):
                client.register(cart.replace(service_id="payroll"))
        for token in (jwt("default", "artemis"), jwt("cart", "another-audience")):
            with ArtemisClient([server], token=token) as client, pytest.raises(Refused):
                client.register(cart)
