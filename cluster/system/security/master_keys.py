"""Key providers, which hold the master key apart from the data that it protects.

    file:PATH          a key file with mode 0600. The last key wraps; older keys can still unwrap
    kms:KEY            AWS KMS or a compatible service; boto3 finds region, endpoint and credentials
    command:PROGRAM …  gets `wrap` or `unwrap` as its last argument, reads one line and writes one line.
                       Exit code 75 means that its service is down for the moment

A provider wraps keys of 32 bytes. A wrapped key is a string that starts with the provider's kind. The
provider is needed only when a node starts, when keys are rotated, and for a periodic health check.
"""

import base64
import binascii
import fcntl
import hashlib
import os
import secrets
import shlex
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, Protocol

from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap, aes_key_wrap

from azimuth.cluster.errors import ConfigError, ServiceError
from azimuth.cluster.system.aws_client import AwsClient
from azimuth.cluster.system.aws_errors import is_transient
from azimuth.cluster.system.directory import expanded, make_directories, save_atomically
from azimuth.cluster.system.text_files import decode_text
from azimuth.cluster.system.volumes import check_exists, check_mounted
from azimuth.cluster.wal.encryption import KEY_BYTES

KINDS: Final = ("file", "kms", "command")
COMMAND_S: Final = 30.0
CONNECT_S: Final = 5
KMS_ATTEMPTS: Final = 3  # of one request, with boto3's backoff; a starting node then repeats the request
# The key or the data are wrong, so no retry can succeed. Other refusals can end without a change on this
# host: a new key, alias or policy takes effect, a key is enabled again, or its key store reconnects.
_KMS_REFUSALS: Final = (
    "IncorrectKeyException",
    "InvalidCiphertextException",
    "InvalidKeyUsageException",
)
_KMS_CONTEXT: Final = {"application": "azimuth"}
_HEAD: Final = """\
# Master keys of an Azimuth cluster. Without this file its data cannot be read: keep a copy elsewhere.
# The last key is in use. Older ones open older snapshots.
"""


class KeyUnavailable(ConfigError):
    """The error when a provider cannot wrap or unwrap a key. The one-line message gives the reason."""


class KeyServiceError(KeyUnavailable, ServiceError):
    """A failure of a key provider that may pass, unlike a refusal of the key."""


class KeyProvider(Protocol):
    def wrap(self, key: bytes) -> str:
        """Encrypt `key` with the current master key. Raises KeyUnavailable."""
        ...

    def unwrap(self, wrapped: str) -> bytes:
        """Decrypt a key that `wrap` returned. Raises KeyUnavailable."""
        ...

    def renew(self) -> None:
        """Create a new master key and use it from now on. Does nothing for a provider that manages rotation
        itself. Raises KeyUnavailable."""
        ...

    def current_master_key(self) -> str:
        """Return the name of the current master key, or "" if this provider's keys have no names. Raises
        KeyUnavailable."""
        ...

    def master_key_of(self, wrapped: str) -> str:
        """Return the name of the master key that encrypted the key `wrapped`. Returns "" if this provider's
        keys have no names. Raises KeyUnavailable."""
        ...


def checked_provider(text: str) -> str:
    """Validate and return a key provider setting: `file:PATH`, `kms:KEY` or `command:PROGRAM`. Raises
    ConfigError if it is invalid."""
    kind, colon, rest = text.partition(":")
    if kind not in KINDS or not colon or not rest.strip():
        raise ConfigError(f"{text!r} is not a key provider: it must be file:PATH, kms:KEY or command:PROGRAM")
    if kind == "command":
        try:
            shlex.split(rest)
        except ValueError as error:
            raise ConfigError(f"{text!r} is not a key provider: {str(error).lower()}") from None
    return text


def absolute_provider(text: str, *, for_other_hosts: bool = False) -> str:
    """Return a key provider setting with an absolute file path, because nodes run in other directories.

    `~` and variables are expanded, unless the setting is `for_other_hosts`. Each host then expands them, and
    a path that begins with one stays as it is. Raises ConfigError if the setting is invalid.
    """
    kind, _, path = checked_provider(text).partition(":")
    if kind != "file" or (for_other_hosts and path[0] in "~$"):
        return text
    return f"file:{Path(path if for_other_hosts else expanded(path)).absolute()}"


def is_command(provider: str) -> bool:
    """Return whether `provider` is a key command. Unlike the other kinds, a command need not notice that
    another master key has wrapped its input, and may then print a wrong key."""
    return provider.startswith("command:")


def key_file(provider: str) -> Path | None:
    """Return the file of a key provider, or None if the provider is of another kind."""
    kind, _, rest = provider.partition(":")
    return Path(expanded(rest)) if kind == "file" else None


def provider_of(text: str) -> KeyProvider:
    kind, _, rest = checked_provider(text).partition(":")
    match kind:
        case "file":
            return FileProvider(Path(expanded(rest)))
        case "kms":
            return KmsProvider(rest)
        case _:
            return CommandProvider(shlex.split(rest))


def wrap_verified(provider: str, key: bytes) -> str:
    """Encrypt `key` with the provider's master key, verify that the provider can decrypt the result, and
    return the encrypted key. Raises KeyUnavailable."""
    wrapped = provider_of(provider).wrap(key)
    if provider_of(provider).unwrap(wrapped) != key:
        raise KeyUnavailable(f"{provider}: does not give back the key that it wrapped")
    return wrapped


def why_outdated(provider: str, wrapped: str) -> str:
    """Return a warning if the key `wrapped` was encrypted with an old master key, else "".

    Such a key can still be decrypted, so the function compares master key names instead of trying a
    decryption. Raises KeyUnavailable if the key provider fails.
    """
    found = provider_of(provider)
    needed = found.master_key_of(wrapped)
    return "" if needed == found.current_master_key() else f"still needs the older master key {needed}"


def default_path(cluster_id: str) -> Path:
    """Return the default path of a new cluster's master key file. The path is outside all data
    directories."""
    home = os.environ.get("XDG_CONFIG_HOME") or "~/.config"
    return Path(expanded(home)).absolute() / "azimuth" / f"{cluster_id}.keys"


def _unlabelled(kind: str, wrapped: str) -> str:
    wrapped_by, _, rest = wrapped.partition(":")
    if wrapped_by != kind:
        raise KeyUnavailable(f"the key was wrapped by a provider of kind {wrapped_by!r}, not by {kind!r}")
    return rest


def _decoded(text: str, what: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except binascii.Error, ValueError:
        raise KeyUnavailable(f"{what} is not base64") from None


def _checked_key(key: bytes, source: str) -> bytes:
    if len(key) != KEY_BYTES:
        raise KeyUnavailable(f"{source} gave a key of {len(key)} bytes instead of {KEY_BYTES}")
    return key


class FileProvider:
    def __init__(self, path: Path) -> None:
        self._path = path

    def exists(self) -> bool:
        """Return whether the key file or a link to it exists. A link's target may be unmounted."""
        return os.path.lexists(self._path)

    @property
    def _target(self) -> Path:
        return Path(os.path.realpath(self._path))

    def has_key(self, name: str) -> bool:
        """Return whether the file has the master key `name`. Raises KeyUnavailable."""
        return name in map(_name_of, self._load())

    def create(self) -> None:
        """Create the key file with one new master key. An existing file is left unchanged, so that its keys
        are never lost. Of its parents, only the default directory is created. Raises KeyUnavailable."""
        try:
            check_mounted(self._path.parent)
            if self._path.parent == default_path("").parent:
                make_directories(self._path.parent)
            check_exists(self._path.parent)
        except OSError as error:
            raise self._unwritable(error) from None
        with self._locked():
            if not self.exists():
                self._save([secrets.token_bytes(KEY_BYTES)])

    def wrap(self, key: bytes) -> str:
        master = self._load()[-1]
        with suppress(OSError):  # release 0.6.0 would delete the key, because its record lacks this use
            os.unlink(f"{self._target}.uses")
        return f"file:{_name_of(master)}:{base64.b64encode(aes_key_wrap(master, key)).decode()}"

    def unwrap(self, wrapped: str) -> bytes:
        name, _, text = _unlabelled("file", wrapped).partition(":")
        master = next((each for each in self._load() if _name_of(each) == name), None)
        if master is None:
            raise KeyUnavailable(
                f"key file {self._path}: has no key {name}, with which the data are encrypted"
            )
        try:
            return aes_key_unwrap(master, _decoded(text, "the wrapped key"))
        except InvalidUnwrap, ValueError:
            raise KeyUnavailable(f"key file {self._path}: key {name} does not open the data's key") from None

    def renew(self) -> None:
        with self._locked():
            self._save([*self._load(), secrets.token_bytes(KEY_BYTES)])

    def current_master_key(self) -> str:
        return _name_of(self._load()[-1])

    def master_key_of(self, wrapped: str) -> str:
        return _unlabelled("file", wrapped).partition(":")[0]

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Lock the key file's directory against other processes."""
        try:
            descriptor = os.open(self._target.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except OSError as error:
            raise self._unwritable(error) from None
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)

    def _unwritable(self, error: OSError) -> KeyUnavailable:
        reason = error.strerror or type(error).__name__
        return KeyUnavailable(f"key file {self._path}: cannot be written: {reason[0].lower()}{reason[1:]}")

    def _load(self) -> Sequence[bytes]:
        """Return the keys in the file, newest last. Raises KeyUnavailable if the file is unreadable or has no
        key."""
        try:
            lines = decode_text(self._path.read_bytes(), str(self._path)).splitlines()
        except OSError as error:
            reason = (error.strerror or type(error).__name__).lower()
            raise KeyUnavailable(f"key file {self._path}: {reason}") from None
        except ConfigError as error:
            raise KeyUnavailable(f"key file {error}") from None
        source = f"key file {self._path}"
        texts = [line.strip() for line in lines if line.strip() and not line.lstrip().startswith("#")]
        if not texts:
            raise KeyServiceError(f"{source}: has no key")  # it may be being written
        return [_checked_key(_decoded(text, f"{source}: a line"), source) for text in texts]

    def _save(self, keys: Sequence[bytes]) -> None:
        text = _HEAD + "".join(base64.b64encode(key).decode() + "\n" for key in keys)
        try:
            save_atomically(self._target, text.encode())
        except OSError as error:
            raise self._unwritable(error) from None


def _name_of(master: bytes) -> str:
    return hashlib.sha256(master).hexdigest()[:8]


class KmsProvider:
    def __init__(self, key_id: str) -> None:
        self._key_id = key_id

    def wrap(self, key: bytes) -> str:
        answer = self._ask("encrypt", KeyId=self._key_id, Plaintext=key, EncryptionContext=_KMS_CONTEXT)
        return f"kms:{base64.b64encode(answer['CiphertextBlob']).decode()}"

    def unwrap(self, wrapped: str) -> bytes:
        return _checked_key(self._decrypt(wrapped)["Plaintext"], f"KMS key {self._key_id}")

    def current_master_key(self) -> str:
        """Return the ARN of the KMS key in use. It is taken from the response to an Encrypt call, so that the
        DescribeKey permission is not needed."""
        probe = bytes(KEY_BYTES)
        answer = self._ask("encrypt", KeyId=self._key_id, Plaintext=probe, EncryptionContext=_KMS_CONTEXT)
        return str(answer["KeyId"])

    def master_key_of(self, wrapped: str) -> str:
        return str(self._decrypt(wrapped)["KeyId"])

    def _decrypt(self, wrapped: str) -> Any:
        """Decrypt `wrapped` with KMS and return the response. No KeyId is passed, so that decryption still
        works after an alias has been moved to another key."""
        blob = _decoded(_unlabelled("kms", wrapped), "the wrapped key")
        return self._ask("decrypt", CiphertextBlob=blob, EncryptionContext=_KMS_CONTEXT)

    def renew(self) -> None:
        """Do nothing, because KMS rotates master keys itself."""

    def _ask(self, action: str, **words: Any) -> Any:
        try:
            import boto3  # noqa: F401  # only to report that it is missing
            import botocore.config
            import botocore.exceptions
            import botocore.parsers
        except ImportError:
            raise KeyUnavailable(
                f"KMS key {self._key_id}: needs boto3; pip install 'azimuth-db[s3]'"
            ) from None
        retries = {"mode": "standard", "total_max_attempts": KMS_ATTEMPTS}
        timeouts = botocore.config.Config(connect_timeout=CONNECT_S, read_timeout=CONNECT_S, retries=retries)
        parts = self._key_id.split(":")  # an ARN includes the region
        region = parts[3] if parts[0] == "arn" and len(parts) > 3 else None
        try:
            client = AwsClient("kms", region_name=region, config=timeouts)
            return getattr(client, action)(**words)
        except (
            botocore.exceptions.BotoCoreError,
            botocore.exceptions.ClientError,
            botocore.parsers.ResponseParserError,
            ValueError,
        ) as error:
            message = f"KMS key {self._key_id}: {' '.join(str(error).split())}"
            if isinstance(error, botocore.exceptions.ClientError):
                is_refusal = error.response.get("Error", {}).get("Code") in _KMS_REFUSALS
            else:
                is_refusal = isinstance(error, ValueError)
            if is_refusal:
                raise KeyUnavailable(message) from None
            raise KeyServiceError(message, is_transient=is_transient(error)) from None


class CommandProvider:
    def __init__(self, argv: Sequence[str]) -> None:
        self._argv = list(argv)

    def wrap(self, key: bytes) -> str:
        return f"command:{self._run('wrap', base64.b64encode(key).decode())}"

    def unwrap(self, wrapped: str) -> bytes:
        source = f"key command {self._argv[0]}"
        answer = self._run("unwrap", _unlabelled("command", wrapped))
        return _checked_key(_decoded(answer, f"{source}: its answer"), source)

    def renew(self) -> None:
        """Do nothing, because the external command decides which master key is in use."""

    def current_master_key(self) -> str:
        return ""

    def master_key_of(self, wrapped: str) -> str:
        return ""

    def _run(self, action: str, line: str) -> str:
        source = f"key command {self._argv[0]}"
        try:
            done = subprocess.run(
                [*self._argv, action], input=line + "\n", capture_output=True, text=True, timeout=COMMAND_S
            )
        except OSError as error:
            raise KeyUnavailable(f"{source}: {(error.strerror or type(error).__name__).lower()}") from None
        except subprocess.TimeoutExpired:
            message = f"{source}: no answer to {action} within {COMMAND_S:g} s"
            raise KeyServiceError(message, is_transient=True) from None
        except UnicodeDecodeError:
            raise KeyUnavailable(f"{source}: its answer to {action} is not text") from None
        answer = done.stdout.strip()
        if done.returncode or not answer or "\n" in answer:
            stderr_tail = (
                " ".join(done.stderr.split()[-30:]) or f"exit code {done.returncode}, and no single line"
            )
            is_temporary = done.returncode == os.EX_TEMPFAIL
            raise KeyServiceError(f"{source}: {action} failed: {stderr_tail}", is_transient=is_temporary)
        return answer
