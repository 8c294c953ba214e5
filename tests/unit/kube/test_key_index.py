"""The secondary index of an informer."""

from gpustack_delivery.kube.key_index import KeyIndex

ONE = ("team", "one")
TWO = ("team", "two")


def test_the_index_follows_changes() -> None:
    """Each event updates the index and returns the values that it added or removed."""
    index: KeyIndex[str, str] = KeyIndex(lambda _key, text: text)
    assert index.changed(ONE, None, "ab") == {"a", "b"}
    index.changed(TWO, None, "a")
    assert index.keys("a") == {ONE, TWO}
    assert index.changed(ONE, "ab", "ab") == set()
    assert index.changed(ONE, "ab", "bc") == {"a", "c"}
    assert index.keys("a") == {TWO}
    assert index.keys("b") == {ONE}
    assert index.keys("c") == {ONE}
    index.changed(ONE, "bc", None)
    index.changed(TWO, "a", "")
    assert index.keys("a") == index.keys("b") == index.keys("c") == set()
