"""Pins on a node whose status cannot list all of its models."""

from gpustack_delivery.decisions.node import reporting
from tests.unit.cli.team import add_prefetch
from tests.unit.installed.installation import API, installed


def test_pins_stay_listed_and_one_too_many_is_reported_and_not_retried(monkeypatch):
    monkeypatch.setattr(reporting, "MAX_MODELS", 2)
    monkeypatch.setattr(reporting, "LAST_USED_RESOLUTION_SECONDS", 1.0)
    with installed() as one:
        client = one.cluster.client
        one.embedded.start_plugin(one.cluster.add_node("node-a"))

        def add_model(name):
            one.hub.add_repository(f"acme/{name}", {"weights": name.encode()})
            one.artifact(name, "team-a", f"acme/{name}")
            one.resolved(name, "team-a")

        def reasons(name):
            prefetch = client.get(API, "ModelPrefetch", name, namespace="team-a")
            return {each["reason"] for each in prefetch.get("status", {}).get("conditions", ())}

        def pods():
            return client.list("v1", "Pod", namespace="team-a")

        for name in ("first", "second"):
            add_model(name)
            add_prefetch(one, name, name, "node-a")
            one.until(lambda name=name: "Delivered" in reasons(name) and not pods(), "a warm node")
        one.clock.advance(2)
        add_model("recent")
        one.mounted("user", "recent", "team-a")
        client.delete("v1", "Pod", "user", namespace="team-a")
        add_model("third")
        one.until(lambda: not pods(), "the unmount")
        one.until(lambda: "Delivered" in reasons("first") & reasons("second"), "both pins")

        add_prefetch(one, "third", "third", "node-a")
        one.until(lambda: "TooManyModels" in reasons("third"), "the report")
        one.cluster.settle()
        assert not pods()
        assert "Delivering" not in reasons("third")

        client.delete(API, "ModelPrefetch", "first", namespace="team-a")
        one.until(lambda: "Delivered" in reasons("third"), "the freed place")
