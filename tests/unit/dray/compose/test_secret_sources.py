"""Secrets and env files come from SOPS files and commands, and ciphertext is never deployed."""

import dataclasses
import json

import pytest

from dray.access.secret_sources import SecretSources
from dray.cli.app import main
from dray.compose import Loaded, LoadRequest, Rejected, load
from dray.compose.parse.sops import SopsFormat, restrict_key_types
from dray.deploy.images.build_variables import pass_secrets
from dray.errors import FailedPrecondition
from dray.files import DiskFiles
from tests.support.fakes.sops import encrypt, install_fake_sops

FORMATS = [kind.value for kind in SopsFormat]
WITH_SECRET = "services: {web: {image: web, secrets: [pw]}}\nsecrets:\n  pw: "
WITH_ENV_FILE = "services: {web: {image: web, env_file: file}}"


class Checkout:
    """A project directory with the stand-in for sops."""

    def __init__(self, directory):
        self.directory = directory
        self.environment = install_fake_sops(directory)
        self.sources = SecretSources.for_deployment(self.environment)

    def write(self, compose, content="", name="file"):
        """Write the Compose file and one other; return the Compose file's path."""
        (self.directory / name).write_text(content)
        (self.directory / "compose.yaml").write_text(f"name: shop\n{compose}\n")
        return str(self.directory / "compose.yaml")

    def load(self, *files):
        """Return a project that can be deployed."""
        loaded = load(LoadRequest((self.write(*files),)), DiskFiles(), self.sources)
        assert isinstance(loaded, Loaded), loaded
        assert not loaded.refusals
        return loaded

    def reject(self, *files):
        """Return the problems of a project that is rejected."""
        loaded = load(LoadRequest((self.write(*files),)), DiskFiles(), self.sources)
        assert isinstance(loaded, Rejected)
        return "\n".join(map(str, loaded.problems))


@pytest.fixture
def checkout(tmp_path):
    """Return an empty project directory."""
    return Checkout(tmp_path)


def with_command(script):
    """Return a Compose file whose secret comes from a shell script."""
    return WITH_SECRET + json.dumps({"x-dray": {"command": ["sh", "-c", script]}})


@pytest.mark.parametrize("file_format", FORMATS)
def test_the_sops_format_of_a_secret_is_detected_from_its_content(checkout, file_format):
    """The format comes from the content, and other ciphertext gives the same project."""
    first, second = (
        checkout.load(WITH_SECRET + "{file: file}", encrypt("hunter2", file_format, iv)).project
        for iv in ("AAAA", "BBBB")
    )
    assert first == second
    assert first.secrets[0].content == b"hunter2"
    assert f"--input-type {file_format} " in (checkout.directory / "sops.calls").read_text()


@pytest.mark.parametrize(
    ("file_format", "encoding"),
    [("dotenv", "utf-8"), ("binary", "utf-8-sig")],
)
def test_a_sops_file_resaved_with_crlf_is_decrypted(checkout, file_format, encoding):
    """The program gets the bytes that it wrote, since it cannot read these."""
    original = encrypt("A=1", file_format)
    (checkout.directory / "saved").write_text(original, encoding, newline="\r\n")
    compose = WITH_SECRET.replace("image:", "env_file: saved, image:") + "{file: saved}"
    loaded = checkout.load(compose)
    assert loaded.project.secrets[0].content == b"A=1"
    assert loaded.config["services"]["web"]["environment"] == {"A": "1"}
    assert (checkout.directory / "sops.input").read_bytes() == original.encode()


def test_a_sops_yaml_file_in_utf16_is_decrypted(checkout):
    """YAML allows that encoding."""
    original = encrypt('{"A": "1"}', "yaml")
    (checkout.directory / "saved").write_text(original, "utf-16")
    loaded = checkout.load("services: {web: {image: web, env_file: saved}}")
    assert loaded.config["services"]["web"]["environment"] == {"A": "1"}
    assert (checkout.directory / "sops.input").read_bytes() == original.encode()


@pytest.mark.parametrize("file_format", FORMATS)
@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_other_sops_files_in_utf16_are_refused(checkout, file_format, encoding):
    """The ciphertext must not pass for the secret. Even YAML needs a byte-order mark."""
    if (file_format, encoding) == ("yaml", "utf-16"):
        encoding = "utf-32"
    (checkout.directory / "saved").write_text(encrypt("hunter2", file_format), encoding)
    problem = checkout.reject(WITH_SECRET + "{file: saved}")
    assert f"cannot decrypt {checkout.directory / 'saved'}" in problem
    assert "save the file as UTF-8" in problem


def test_a_sops_file_whose_content_has_a_bom_and_crlf_reaches_sops_unchanged(checkout):
    """The plaintext's byte-order mark and CR are in names and values, which sops authenticates."""
    content = "\ufeffB_unencrypted=1\r\n" + encrypt("A=1", "dotenv")
    checkout.load(WITH_ENV_FILE, content)
    assert (checkout.directory / "sops.input").read_bytes() == content.encode()


def test_a_utf16_sops_env_file_with_several_yaml_documents_is_refused(checkout):
    """The variables of the second one would be lost."""
    content = "---\n".join([encrypt('{"A": "1"}', "yaml")] * 2)
    (checkout.directory / ".env").write_text(content, "utf-16")
    assert "several YAML documents" in checkout.reject("services: {web: {image: web}}")


def test_a_secret_command_with_a_crlf_shebang_gets_a_crlf_hint(checkout):
    """The kernel reports both in the same way."""
    (checkout.directory / "file").touch(0o755)
    compose = WITH_SECRET + "{x-dray: {command: [./file]}}"
    assert "CRLF" in checkout.reject(compose, "#!/bin/sh\r\necho x\r\n")


@pytest.mark.parametrize(
    ("file_format", "plaintext"),
    [
        ("dotenv", "A='a$b'\nB=1\nC=true"),
        ("binary", "A='a$b'\nB=1\nC=true"),
        ("yaml", '{"A": "a$b", "B": 1, "C": true}'),
        ("ini", '{"DEFAULT": {"A": "a$b"}, "s": {"B": "1", "C": "true"}}'),
    ],
)
def test_a_file_used_as_dotenv_and_env_file_is_decrypted_once(checkout, file_format, plaintext):
    """One file is both `.env` and a service's `env_file`."""
    compose = "services: {web: {image: 'web:${B}', env_file: .env}}"
    web = checkout.load(compose, encrypt(plaintext, file_format), ".env").config["services"]["web"]
    assert (web["image"], web["environment"]) == ("web:1", {"A": "a$b", "B": "1", "C": "true"})
    assert len((checkout.directory / "sops.calls").read_text().splitlines()) == 1


@pytest.mark.parametrize(
    ("compose", "name"),
    [(WITH_SECRET + "{file: file}", "file"), (WITH_ENV_FILE, "file"), ("services: {}", ".env")],
)
@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"PATH": "/nonexistent"}, "sops is not installed"),
        ({"SOPS_AGE_KEY": ""}, "none of its keys is available"),
        ({"SOPS_AGE_KEY": "", "SOPS_STATUS": "1"}, "exited with status 1"),
        (None, "no key is available here"),
    ],
)
def test_a_file_that_cannot_be_decrypted_is_refused(checkout, compose, name, variables, message):
    """The error names the file, and quotes nothing that sops has printed."""
    checkout.sources = variables and SecretSources.for_deployment(checkout.environment | variables)
    problems = checkout.reject(compose, encrypt("A=1", "dotenv"), name)
    assert message in problems
    assert str(checkout.directory / name) in problems
    assert "leaked" not in problems


@pytest.mark.parametrize(
    ("compose", "content", "message"),
    [
        (WITH_ENV_FILE, encrypt("A=1", "dotenv").splitlines()[0], "metadata is missing"),
        (WITH_SECRET + "{file: file}", encrypt("x")[:-5], "metadata is missing"),
        (WITH_ENV_FILE, encrypt('{"A": {"B": 1}}', "yaml"), "is not a variable"),
        (WITH_ENV_FILE, encrypt('{"s": {"A": "1"}, "t": {"A": "2"}}', "ini"), "two sections"),
        ("services: {web: {image: web, label_file: file}}", encrypt("A=1"), "not confidential"),
        ("services: {}\nconfigs: {c: {file: file}}", encrypt("x"), "make it a secret"),
    ],
    ids=["copied line", "truncated", "nested", "duplicate", "labels", "config"],
)
def test_truncated_or_misused_sops_files_are_refused(checkout, compose, content, message):
    """Neither ciphertext nor plaintext gets where it does not belong."""
    assert message in checkout.reject(compose, content)


@pytest.mark.parametrize("section", ["secrets", "configs"])
def test_decrypt_false_deploys_the_ciphertext_unchanged(checkout, section):
    """It needs neither sops nor a key here."""
    checkout.sources = None
    compose = WITH_SECRET.replace("secrets", section) + "{file: file, x-dray: {decrypt: false}}"
    loaded = checkout.load(compose, encrypt("x"))
    assert getattr(loaded.project, section)[0].content == encrypt("x").encode()
    assert not loaded.ignored


@pytest.mark.parametrize("secret", ["{file: file}", "{x-dray: {command: ['false']}}"])
def test_a_secret_of_an_inactive_profile_is_skipped_without_decryption(checkout, secret):
    """Its secret is left out, so the cluster keeps the value that it has."""
    checkout.sources = None
    compose = WITH_SECRET.replace("image:", "profiles: [ops], image:") + secret
    loaded = checkout.load(compose, encrypt("x"))
    assert not loaded.project.secrets
    assert "inactive profile" in loaded.ignored[0].message


@pytest.mark.parametrize("file_format", FORMATS)
def test_age_key_decryption_passes_no_other_keys_or_host_variables_to_sops(
    checkout, monkeypatch, file_format
):
    """Neither the host's variables nor the file's other keys reach sops."""
    monkeypatch.setenv("VAULT_TOKEN", "of the host")
    sources = SecretSources.for_age_key("right", str(checkout.directory))
    assert sources.decrypt(encrypt("x", file_format).encode(), "file") == b"x"
    sent = (checkout.directory / "sops.input").read_text()
    assert ("age1x" in sent, "key_name" in sent) == (True, False)
    assert "VAULT" not in (checkout.directory / "sops.environment").read_text()


@pytest.mark.parametrize(
    ("file_format", "text"),
    [
        ("yaml", "sops: {hc_vault: []}\n"),
        ("yaml", 'sops:\n  mac: x\n  "hc_vault": []\n'),
        ("yaml", "a: &a {hc_vault: []}\nsops: *a\n"),
        ("yaml", "<<: {sops: {hc_vault: []}}\n"),
        ("yaml", "!!binary c29wcw==: {hc_vault: []}\n"),
        ("yaml", "a: " + "[" * 200),
        ("json", '{"sops": {}, "SOPS": {"hc_vault": []}}'),
        ("ini", "[sops]\nmac = x\n[sops]\nhc_vault__list_0__map_key_name = k\n"),
    ],
)
def test_sops_metadata_in_an_unexpected_layout_is_refused(file_format, text):
    """It could hide a key service."""
    assert restrict_key_types(text.encode(), SopsFormat(file_format), ["age"]) is None


@pytest.mark.parametrize(
    ("script", "content"),
    [("cat file", b"hunter2"), ("echo a; echo b", b"a\nb\n"), (r"printf '\377\n'", b"\xff\n")],
)
def test_a_commands_output_becomes_the_secrets_content(checkout, script, content):
    """It runs in the project directory; only a single line of text loses its line break."""
    loaded = checkout.load(with_command(script), "hunter2\n")
    assert (loaded.project.secrets[0].content, loaded.ignored) == (content, ())


@pytest.mark.parametrize(
    ("compose", "message"),
    [
        (with_command("echo hunter2; echo sealed >&2; exit 2"), "exited with status 2: sealed"),
        (with_command("echo"), "printed nothing"),
        (with_command("exec yes hunter2"), "more than 500,000 bytes"),
        (WITH_SECRET + "{x-dray: {command: [no-such-vault]}}", "no-such-vault is not installed"),
        (WITH_SECRET + "{x-dray: {command: echo x}}", "must be a list"),
        (WITH_SECRET + "{external: true, x-dray: {command: [id]}}", "external secret"),
        (WITH_SECRET + "{file: file, x-dray: {comand: [id]}}", "command"),
    ],
)
def test_a_failing_secret_command_is_refused_without_quoting_its_stdout(checkout, compose, message):
    """Its standard output is never quoted."""
    problems = checkout.reject(compose)
    assert (message in problems, "hunter2" in problems) == (True, False), problems


@pytest.mark.parametrize(
    "override",
    [
        with_command("echo production"),
        "secrets: {pw: {environment: PW, x-dray: {command: !reset null}}}",
    ],
)
def test_an_override_file_replaces_or_resets_a_secret_command(checkout, override):
    """Its words are not appended to those of the first file."""
    base = checkout.write(with_command("echo staging"), override)
    (checkout.directory / ".env").write_text("PW=production")
    loaded = load(
        LoadRequest((base, str(checkout.directory / "file"))), DiskFiles(), checkout.sources
    )
    assert loaded.project.secrets[0].content == b"production"


def test_a_hanging_secret_command_times_out(checkout):
    """The guard would report a process that is left."""
    checkout.sources = dataclasses.replace(checkout.sources, timeout_s=0.01)
    assert "timed out after 0.01 s" in checkout.reject(with_command("exec tail -f file"))


def test_secret_commands_are_refused_on_servers_and_need_trust_in_config(checkout):
    """Servers refuse them, and `dray config` needs --trust."""
    compose, marker = with_command("touch ran; echo x"), checkout.directory / "ran"
    for sources in (None, SecretSources.for_age_key("right")):
        checkout.sources = sources
        assert "only on a client" in checkout.reject(compose)
    config = ["config", "-f", checkout.write(compose)]
    assert [main(config + flags, checkout.environment) for flags in ([], ["--check"])] == [0, 0]
    assert not marker.exists()
    assert main([*config, "--check", "--trust"], checkout.environment) == 0
    assert marker.exists()


def test_dray_config_decrypts_dotenv_without_passing_vault_keys_to_sops(
    checkout, monkeypatch, capsys
):
    """An encrypted `.env` still names the project."""
    checkout.write("services: {}", encrypt("COMPOSE_PROJECT_NAME=staging", "dotenv"), ".env")
    monkeypatch.chdir(checkout.directory)
    assert main(["config"], checkout.environment) == 0
    assert "name: staging" in capsys.readouterr().out
    assert "hc_vault" not in (checkout.directory / "sops.input").read_text()


def test_a_sops_build_secret_is_passed_decrypted_in_a_variable_unless_binary(checkout):
    """Docker would read the ciphertext from the file."""
    compose = "services: {web: {build: {context: ., secrets: [pw]}}}\nsecrets: {pw: {file: file}}"
    loaded = checkout.load(compose, encrypt("hunter2"))
    definitions, variables = pass_secrets(loaded, loaded.builds[0])
    assert variables == {definitions["pw"]["environment"]: "hunter2"}
    loaded = checkout.load(compose, encrypt("\0"))
    with pytest.raises(FailedPrecondition, match="binary"):
        pass_secrets(loaded, loaded.builds[0])


@pytest.mark.parametrize(
    "compose",
    [WITH_SECRET + "{file: NAME}", "services: {web: {image: web, security_opt: [seccomp=NAME]}}"],
)
@pytest.mark.parametrize(("name", "cause"), [("file", "is larger than"), ("sub", "not a file")])
def test_a_secret_or_seccomp_path_that_is_too_large_or_a_directory_is_refused(
    checkout, compose, name, cause
):
    """The refusal names the cause."""
    (checkout.directory / "sub").mkdir()
    path = checkout.write(compose.replace("NAME", name), "x" * (2**20 + 1))
    (refusal,) = load(LoadRequest((path,)), DiskFiles()).refusals
    assert cause in refusal.message


def test_a_build_is_refused_if_the_variable_of_its_secret_is_not_set(checkout):
    """A value in the cluster lets a deployment start, but Docker would get an empty one."""
    build = "services: {web: {build: {context: ., secrets: [pw]}}}\n"
    path = checkout.write(build + "secrets: {pw: {environment: NPM_TOKEN}}")
    loaded = load(LoadRequest((path,)), DiskFiles(), checkout.sources)
    with pytest.raises(FailedPrecondition, match="NPM_TOKEN is not set"):
        pass_secrets(loaded, loaded.builds[0])
