"""etcd's settings and certificate, and the encryption and retention of its backups."""

from __future__ import annotations

import base64
import io
import json
import os
import shutil
import stat
from pathlib import Path

import pytest
import yaml
from cryptography import x509

from dray.access.authority import CertificateAuthority
from dray.access.ca_rotation import CaBundle
from dray.access.certificate_info import read_validity
from dray.cli.app import main
from dray.cli.workflows.access.secret_input import read_passphrase
from dray.errors import FailedPrecondition, InvalidRequest, UsageError
from dray.host.layout import HostLayout
from dray.host.steps import SetupSteps
from dray.host.store import certificate, encryption, generation
from dray.host.store.backup import (
    backup_file_name,
    prune_backups,
    read_key_file,
    remove_partial_backups,
    write_backup,
)
from dray.host.store.certificate import (
    issue_etcd_certificate,
    read_etcd_ca,
    renew_etcd_certificate_if_due,
    write_etcd_ca,
)
from dray.host.store.encryption import (
    CHUNK_BYTES,
    GCM_TAG_BYTES,
    PASSPHRASE_HEADER_BYTES,
    EncryptingWriter,
    decrypt_chunks,
    is_encrypted_with_key,
)
from dray.host.store.generation import read_highest_generation
from dray.host.store.members import move_etcd_data_aside, restore_set_aside_data
from dray.host.store.settings import read_member_name_and_address, render_etcd_settings
from dray.utils.atomic_files import write_file
from tests.unit.host.fakes import Daemons

NOW_S = 1_800_000_000.0
YEAR_S = 365 * 86_400.0
ADDRESS = "192.0.2.1"
KEYS = {7: b"k" * 32, 8: b"o" * 32}
# "as before", sealed by the first releases that could: such files are opened for good.
WITH_PASSPHRASE = (
    "ZHJheSBiYWNrdXAgMQoKlqkIPrEZ1cI/R4ilOfHMuGXZCtTdssZ5Z3im9MRcgUDp0Yfxu8StYHL8toYRlRX/Gu+J/C8E"
    "0n4yT5AtKSgNEURjF02x0IvqgA=="
)
WITH_KEY = "ZHJheSBiYWNrdXAgMgoAAAAHNiaIwTm/FtxXV5jtN+y1OJLgqqSy4YHbiaJb9vAbLLe1Xozr6+HPEkY="


# --- settings ---


def test_initial_cluster_state_is_new_for_the_first_member_and_then_existing(tmp_path):
    """The names of etcd's options differ little; what others rely on is checked."""
    layout = HostLayout(tmp_path)
    first = yaml.safe_load(render_etcd_settings(layout, "n1", ADDRESS))
    assert first["listen-client-urls"] == "https://192.0.2.1:7404,https://127.0.0.1:7404"
    assert first["initial-cluster"] == "n1=https://192.0.2.1:7405"
    assert first["initial-cluster-state"] == "new"
    for part in ("client-transport-security", "peer-transport-security"):
        assert first[part]["client-cert-auth"] is True
        assert first[part]["trusted-ca-file"] == str(layout.etcd_tls_files.ca)
    cluster = "n1=https://192.0.2.1:7405,n2=https://[2001:db8::2]:7405"
    text = render_etcd_settings(layout, "n2", "2001:db8::2", cluster)
    second = yaml.safe_load(text)
    assert (second["initial-cluster"], second["initial-cluster-state"]) == (cluster, "existing")

    assert read_member_name_and_address(layout) == ("", "")
    layout.settings_directory.mkdir(parents=True)
    layout.etcd_settings_file.write_text(text)
    assert read_member_name_and_address(layout) == ("n2", "2001:db8::2")


# --- certificate ---


@pytest.fixture
def layout(tmp_path, monkeypatch):
    """Return the paths of a manager that has the store's authority."""
    monkeypatch.setattr(certificate, "_list_global_ip_addresses", lambda: ["10.0.0.7", ADDRESS])
    made = HostLayout(tmp_path)
    write_etcd_ca(made, CaBundle(CertificateAuthority.new(NOW_S)))
    return made


def names_of(layout: HostLayout) -> x509.SubjectAlternativeName:
    """Return for what the machine's certificate holds."""
    found = x509.load_pem_x509_certificate(layout.etcd_tls_files.cert.read_bytes())
    return found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value


def test_a_certificate_covers_every_address_of_its_host(layout):
    """The one that others use comes first; the name is that of all schedulers."""
    issue_etcd_certificate(layout, read_etcd_ca(layout), ADDRESS, NOW_S)
    names = names_of(layout)
    addresses = [str(each) for each in names.get_values_for_type(x509.IPAddress)]
    assert addresses == [ADDRESS, "127.0.0.1", "::1", "10.0.0.7"]
    assert "localhost" in names.get_values_for_type(x509.DNSName)
    assert layout.etcd_tls_files.read().server_name in names.get_values_for_type(x509.DNSName)
    for path in layout.manager_directory.iterdir():
        assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_a_certificate_is_renewed_with_its_key_when_a_third_of_validity_is_left(layout):
    """Its key stays; the authority is renewed likewise, and stays the same one for everybody."""
    with pytest.raises(FailedPrecondition, match="not a certificate of this host's etcd"):
        renew_etcd_certificate_if_due(layout, NOW_S)
    issue_etcd_certificate(layout, read_etcd_ca(layout), ADDRESS, NOW_S)
    key, ca = layout.etcd_tls_files.key.read_bytes(), layout.etcd_tls_files.ca.read_bytes()
    assert not renew_etcd_certificate_if_due(layout, NOW_S + 3.3 * YEAR_S)
    assert renew_etcd_certificate_if_due(layout, NOW_S + 3.4 * YEAR_S)
    assert not renew_etcd_certificate_if_due(layout, NOW_S + 3.4 * YEAR_S)
    assert layout.etcd_tls_files.ca.read_bytes() == ca
    assert str(names_of(layout).get_values_for_type(x509.IPAddress)[0]) == ADDRESS

    assert renew_etcd_certificate_if_due(layout, NOW_S + 11 * YEAR_S)  # also one that has ended
    assert layout.etcd_tls_files.ca.read_bytes() != ca
    assert layout.etcd_tls_files.key.read_bytes() == key
    renewed = x509.load_pem_x509_certificate(layout.etcd_tls_files.cert.read_bytes())
    renewed.verify_directly_issued_by(x509.load_pem_x509_certificate(ca))


def test_a_certificate_keeps_cross_signatures_of_retired_cas(layout):
    """Other servers may trust those alone until they start again; `dray readdress` comes then."""
    old, new = read_etcd_ca(layout).signing_ca, CertificateAuthority.new(NOW_S)
    issue_etcd_certificate(layout, CaBundle.from_authorities([new, old], NOW_S), ADDRESS, NOW_S)
    write_etcd_ca(layout, CaBundle(new))
    issue_etcd_certificate(layout, read_etcd_ca(layout), "192.0.2.7", NOW_S)
    shown = x509.load_pem_x509_certificates(layout.etcd_tls_files.cert.read_bytes())
    assert [each.issuer for each in shown] == [new.certificate.subject, old.certificate.subject]
    assert layout.etcd_tls_files.ca.read_bytes() == new.pem

    issue_etcd_certificate(layout, CaBundle(CertificateAuthority.new(NOW_S)), ADDRESS, NOW_S)
    shown = x509.load_pem_x509_certificates(layout.etcd_tls_files.cert.read_bytes())
    assert len(shown) == 1, "what leads to another authority is of no use"


def test_a_half_written_ca_is_recreated(tmp_path, monkeypatch):
    """`dray init` may be repeated after a power cut between its two files."""
    monkeypatch.setattr(certificate, "_list_global_ip_addresses", list)
    steps, written = SetupSteps(HostLayout(tmp_path), Daemons(), pytest.fail), []

    def write(path, *content):
        if written:
            raise KeyboardInterrupt
        written.append(path)
        write_file(path, *content)

    with monkeypatch.context() as broken:
        broken.setattr(certificate, "write_file", write)
        with pytest.raises(KeyboardInterrupt):
            steps.ensure_manager_keys(ADDRESS)
    assert written
    made = steps.ensure_manager_keys(ADDRESS)
    assert read_etcd_ca(steps.layout).signing_ca.pem == made.pem


# --- going on alone ---


def test_etcd_data_moved_aside_is_numbered_and_the_newest_copy_is_restored(layout):
    """Earlier copies are numbered, and `restore_set_aside_data` restores the newest."""
    log = layout.etcd_data_directory / "member/wal/0.wal"
    for content in ("first", "second", "third"):
        log.parent.mkdir(parents=True)
        log.write_text(content)
        move_etcd_data_aside(layout, "readdress")
    restore_set_aside_data(layout, "readdress")
    logs = sorted(layout.manager_directory.glob("etcd.before-readdress-*/member/wal/0.wal"))
    assert [path.read_text() for path in (*logs, log)] == ["first", "second", "third"]


def test_quorum_recovery_rebuilds_in_the_manager_directory_and_keeps_old_data(layout, monkeypatch):
    """The manager's folder may be a disk of its own, and nothing is renamed to another one."""
    issue_etcd_certificate(layout, read_etcd_ca(layout), ADDRESS, NOW_S)
    log = layout.etcd_data_directory / "member/wal/0.wal"
    log.parent.mkdir(parents=True)
    log.write_text("old")

    def restored(_, beside, *args, **options):
        assert beside.etcd_data_directory.is_relative_to(layout.manager_directory)
        (beside.etcd_data_directory / "member/wal").mkdir(parents=True)
        (beside.etcd_data_directory / "member/wal/0.wal").write_text("new")
        return 2

    database = layout.etcd_data_directory / "member/snap/db"
    database.parent.mkdir()
    database.touch()
    monkeypatch.setattr(generation, "create_etcd_from_database", restored)
    assert generation.rebuild_as_single_member(layout, "n1", ADDRESS) == 2
    assert log.read_text() == "new"
    restore_set_aside_data(layout, "readdress")
    assert log.read_text() == "new"
    shutil.rmtree(layout.etcd_data_directory)  # as if it had been broken off between both renames
    restore_set_aside_data(layout, "readdress")
    assert log.read_text() == "old"
    assert not (layout.manager_directory / "alone").exists()


def test_reading_the_etcd_ca_fails_if_its_key_is_missing_or_mismatched(layout):
    """Workers have none; a key of another authority is none, either."""
    layout.etcd_tls_files.ca.write_bytes(CertificateAuthority.new(NOW_S).pem)
    with pytest.raises(FailedPrecondition, match="do not belong together"):
        read_etcd_ca(layout)
    layout.etcd_ca_key_file.unlink()
    with pytest.raises(FailedPrecondition, match="only managers have it"):
        read_etcd_ca(layout)


# --- generation ---


def test_the_highest_generation_is_read_from_scheduler_and_node_state(tmp_path):
    """The next generation is above all that this machine's daemons have seen, not the backup's."""
    layout = HostLayout(tmp_path)
    assert read_highest_generation(layout) == 0
    for file, epoch in (("scheduler/scheduler.json", [6, 686]), ("node/identity.json", [5, 9])):
        path = layout.data_directory / file
        path.parent.mkdir(parents=True)
        path.write_text(json.dumps({"epoch": epoch}))
    assert read_highest_generation(layout) == 6
    (layout.data_directory / "scheduler/scheduler.json").write_text("{")
    assert read_highest_generation(layout) == 5


# --- sealed files ---


@pytest.fixture
def quick(monkeypatch):
    """Make keys at the lowest cost."""
    monkeypatch.setattr(encryption, "SCRYPT_COST_LOG2", encryption.ALLOWED_SCRYPT_COSTS_LOG2[0])


def seal(*parts: bytes, secret="secret") -> bytes:
    """Return the sealed form of some parts."""
    file = io.BytesIO()
    into = EncryptingWriter(file, secret)
    for part in parts:
        into.write(part)
    into.finish()
    return file.getvalue()


def unseal(content: bytes, secret="secret") -> bytes:
    """Return what was sealed."""
    return b"".join(decrypt_chunks(io.BytesIO(content), secret, "f"))


@pytest.mark.usefixtures("quick")
@pytest.mark.parametrize("secret", ["secret", KEYS], ids=["passphrase", "key"])
@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, 2 * CHUNK_BYTES])
def test_encrypted_data_round_trips_across_chunk_boundaries(size, secret):
    """Also at the borders of chunks, whatever the parts were."""
    data = bytes(range(256)) * (size // 256 + 1)
    assert (
        unseal(seal(data[: size // 3], data[size // 3 : size], secret=secret), secret)
        == data[:size]
    )


def test_backups_of_earlier_releases_are_decrypted():
    """The file says whether a passphrase or a key opens it."""
    for text, secret in ((WITH_PASSPHRASE, "secret"), (WITH_KEY, KEYS)):
        content = base64.b64decode(text)
        assert unseal(content, secret) == b"as before"
        assert is_encrypted_with_key(io.BytesIO(content), "f") is (secret is KEYS)


def test_the_first_key_encrypts_and_a_missing_key_is_named():
    """After `dray secrets rotate` the file of keys has the older ones behind the new one."""
    whole = seal(b"data", secret=KEYS)
    assert unseal(whole, {9: b"n" * 32, 7: KEYS[7]}) == b"data"
    with pytest.raises(InvalidRequest, match="f can only be opened with the key 00000007") as told:
        unseal(whole, {8: KEYS[8]})
    assert "--key-file" in told.value.hint
    for content in (whole[:20], whole[:-1], whole[:40] + b"!" + whole[41:]):
        with pytest.raises(InvalidRequest, match="f is incomplete or was changed"):
            unseal(content, KEYS)


@pytest.mark.usefixtures("quick")
def test_decryption_refuses_tampered_chunks_a_wrong_passphrase_or_a_newer_format():
    """A cut between two chunks is noticed, too."""
    chunk = CHUNK_BYTES + GCM_TAG_BYTES
    whole = seal(b"a" * CHUNK_BYTES, b"b" * CHUNK_BYTES, b"c")
    head, first, second = (
        whole[:PASSPHRASE_HEADER_BYTES],
        whole[PASSPHRASE_HEADER_BYTES:][:chunk],
        whole[PASSPHRASE_HEADER_BYTES:][chunk:],
    )
    swapped = head + second[:chunk] + first + second[chunk:]
    for content in (head, head + first, head + second, swapped, whole[:-1] + b"!", whole[:40]):
        with pytest.raises(InvalidRequest, match="f is incomplete or was changed"):
            unseal(content)
    with pytest.raises(InvalidRequest, match="wrong passphrase for f"):
        unseal(whole, "Secret")
    with pytest.raises(InvalidRequest, match="newer release"):
        unseal(whole.replace(b"backup 1", b"backup 3", 1))
    with pytest.raises(InvalidRequest, match="not a backup"):
        unseal(b"")


# --- backups in a folder ---


def test_pruning_removes_the_oldest_backups_and_keeps_unrelated_files(tmp_path):
    """Files that `dray cluster save-state` has not named are nobody's business."""
    names = [backup_file_name(NOW_S + day * 86_400) for day in range(9)]
    assert names[0] == "dray-20270115T080000Z.backup"
    for name in (*names, "dray-mine.backup", f"{names[0]}.copy"):
        (tmp_path / name).touch()
    assert [path.name for path in prune_backups(tmp_path)] == names[:2]
    assert prune_backups(tmp_path) == ()
    left = {path.name for path in tmp_path.iterdir()}
    assert left == {*names[2:], "dray-mine.backup", f"{names[0]}.copy"}


def test_pruning_keeps_both_the_new_backup_and_a_future_dated_one(tmp_path):
    """A backup with a date in the future does not displace the new one, nor the reverse."""
    older, new, future = (tmp_path / backup_file_name(NOW_S + s) for s in (-60.0, 0.0, YEAR_S))
    for path in (older, new, future):
        path.touch()
    assert prune_backups(tmp_path, 1, new) == (older,)


def test_certificates_renewed_with_a_clock_20_years_ahead_are_still_valid_now(layout):
    """Both that of etcd and that of its CA are renewed, and still cover the right time."""
    issue_etcd_certificate(layout, read_etcd_ca(layout), ADDRESS, NOW_S)
    assert renew_etcd_certificate_if_due(layout, NOW_S + 20 * YEAR_S)
    for path in (layout.etcd_tls_files.cert, layout.etcd_tls_files.ca):
        assert read_validity(path.read_bytes()).is_valid_at(NOW_S)
    assert not renew_etcd_certificate_if_due(layout, NOW_S + 20 * YEAR_S)


def test_only_old_partial_backup_files_are_removed(tmp_path):
    """A backup that is being made now stays, and so do other people's files."""
    name = backup_file_name(NOW_S)
    for path, age_s in (
        (f".{name}.a1", 3700),
        (f".{name}.b2", 60),
        (f".{name}", 9000),
        (name, 9000),
    ):
        (tmp_path / path).touch()
        os.utime(tmp_path / path, (NOW_S - age_s, NOW_S - age_s))
    remove_partial_backups(tmp_path, NOW_S)
    assert {path.name for path in tmp_path.iterdir()} == {f".{name}.b2", f".{name}", name}


def test_a_backup_that_would_fill_etcds_disk_is_refused(layout, tmp_path):
    """It is refused before anything is written where it would fill the disk that both are on."""
    layout.secrets_key_file.write_bytes(KEYS[7])
    database = layout.etcd_data_directory / "member/snap/db"
    database.parent.mkdir(parents=True)
    database.touch()
    os.truncate(database, shutil.disk_usage(tmp_path).free)  # takes no room itself
    layout.backup_directory.mkdir()
    with pytest.raises(FailedPrecondition, match="no space for a backup"):
        write_backup(layout.backup_directory / "b", KEYS, layout, NOW_S)
    assert list(layout.backup_directory.iterdir()) == []


def test_opening_a_backup_without_its_key_fails_and_names_the_key_id(tmp_path, monkeypatch, capsys):
    """Nobody is asked for a passphrase, and the key can be brought from elsewhere."""
    monkeypatch.setattr(
        HostLayout.__init__, "__defaults__", (tmp_path,)
    )  # `HostLayout()` is this machine
    key, other = tmp_path / "secrets.key", tmp_path / "other.key"
    key.write_bytes(KEYS[8] + KEYS[7])
    other.write_bytes(KEYS[7])
    keys = read_key_file(key)
    assert list(keys.values()) == [KEYS[8], KEYS[7]]
    file = tmp_path / "b"
    file.write_bytes(seal(b"\0\0\0\2{}", secret=keys))
    asked = ["cluster", "restore-state", str(file), "--address", ADDRESS]
    for flags in ([], ["--key-file", str(other)]):
        assert main([*asked, *flags]) == 1
        assert (
            f"{file} can only be opened with the key {next(iter(keys)):08x}"
            in capsys.readouterr().err
        )
    assert main([*asked, "--key-file", str(key)]) == 1
    assert "made by a newer release" in capsys.readouterr().err  # so it was opened
    assert main([*asked, "--key-file", str(file)]) == 1
    assert "is not a key" in capsys.readouterr().err


def test_a_passphrase_is_the_files_first_line_and_a_short_one_is_refused(tmp_path):
    """Its first line counts; a short one is refused before anything is asked of etcd."""
    file = tmp_path / "passphrase"
    file.write_text("grüße an alle\nnot this\n")
    assert read_passphrase(str(file), is_new=True) == "grüße an alle"
    with pytest.raises(UsageError, match="cannot read"):
        read_passphrase(str(tmp_path), is_new=True)
    with pytest.raises(InvalidRequest, match="at least 8"):
        write_backup(Path("nowhere"), "1234567", HostLayout(tmp_path), NOW_S)
