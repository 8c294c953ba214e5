"""What the commands say when a bucket or a registry denies a request without a credential."""

import os

import pytest

from gpustack_delivery.__main__ import main
from tests.unit.origin import Origin


def denying(_seen, wire):
    body = b"<Error><Code>AccessDenied</Code></Error>"
    wire.respond(401, body, WWW_Authenticate='Basic realm="r"')


@pytest.mark.parametrize(
    ("command", "said"),
    [
        ("pull s3://models/a out", "A role, a web identity or a profile is not used"),
        ("checksums s3://models/a", "A role, a web identity or a profile is not used"),
        ("manifest oci://r/a:v1", "Credential helpers are not run"),
    ],
)
def test_a_denial_names_the_kinds_of_login_that_are_not_used(
    monkeypatch, tmp_path, capsys, command, said
):
    """The access error says that AWS roles, or Docker credential helpers, are not used."""
    for name in [name for name in os.environ if name.lower().startswith("aws_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    with Origin(denying) as server:
        assert main([*command.split(), f"--endpoint=r={server.url}"]) == 1
    error = capsys.readouterr().err
    assert said in error
    assert "your login" not in error


@pytest.mark.parametrize(
    ("config", "said"),
    [
        ('{"auths": {"r": {"auth": "canary"},}}', "not valid JSON at line 1"),
        ('{\n// canary\n"auths": {}}', "not valid JSON at line 2, column 1"),
        ("eyJcanary", "still in base64"),
        ('{"auths": {"r": {"auth": "u:canary"}}}', "USER:PASSWORD in base64"),
        ('{"auths": {"r": "canary"}}', "must have the form"),
        ('{"credsStore": "canary"}', "Credential helpers are not run"),
    ],
)
def test_a_denial_names_the_fault_of_a_docker_config(monkeypatch, tmp_path, capsys, config, said):
    """The access error says what is wrong with Docker's config.json, without quoting the file."""
    (tmp_path / "config.json").write_text(config)
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    with Origin(denying) as server:
        assert main(["manifest", "oci://r/a:v1", f"--endpoint=r={server.url}"]) == 1
    error = capsys.readouterr().err
    assert said in error
    assert "canary" not in error


def test_a_docker_config_that_is_not_utf_8_is_named(monkeypatch, tmp_path, capsys):
    (tmp_path / "config.json").write_text("{}", "utf-16")
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    with Origin(denying) as server:
        assert main(["manifest", "oci://r/a:v1", f"--endpoint=r={server.url}"]) != 0
    assert f"{tmp_path / 'config.json'}, the login, is not UTF-8" in capsys.readouterr().err
