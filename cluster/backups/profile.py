"""The profile of a cluster: everything besides the data that a backup holds and a restore keeps. Pure.

It has the hashes of passwords, so an encrypted backup encrypts it, and an export leaves them out. It has no
certificates and no IAM keys, because their secrets never leave the cluster.
"""

import json
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from typing import Final

from azimuth.cluster.access import acl
from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.node.setting_names import (
    ALLOWED_COMMANDS,
    AUTO_HANDOVER,
    NETWORK_ALLOW,
    PARAMETER_PREFIX,
    STORE_PREFIX,
    SUPERSEDED,
)
from azimuth.cluster.shard.settings import Values

PARAMETERS: Final = (PARAMETER_PREFIX, ALLOWED_COMMANDS, AUTO_HANDOVER)  # prefixes of settings
_STORED_SETTINGS: Final = (*PARAMETERS, NETWORK_ALLOW, STORE_PREFIX)
NO_PASSWORD: Final = ("0" * 64,)  # the hashes of a user whom no password logs in


@dataclass(frozen=True, slots=True)
class ClusterProfile:
    """The users, the settings and the kind of a cluster."""

    access: acl.Access = field(default_factory=acl.Access, repr=False)
    settings: Values = field(default_factory=dict)
    tls: bool = False
    plain: bool = False
    sentinel_master_name: str = ""  # "" if it is not known
    # The reader of a backup sets these two.
    key_provider: str = ""  # that has opened the backup; "" if the backup is not encrypted
    is_stored: bool = False  # False if the backup has no profile, so that the other fields are defaults

    def encode(self) -> bytes:
        fields = {
            "access": self.access.encode().hex(),
            "settings": {
                name: it for name, it in self.settings_with(*_STORED_SETTINGS).items() if name != SUPERSEDED
            },
            "tls": self.tls,
            "plain": self.plain,
            "sentinel_master_name": self.sentinel_master_name,
        }
        return json.dumps(fields, sort_keys=True).encode()

    def settings_with(self, *prefixes: str) -> dict[str, str]:
        return {name: value for name, value in self.settings.items() if name.startswith(prefixes)}

    def without_passwords(self) -> ClusterProfile:
        """Return the profile for an export. Its users stay, so that a restore still requires a login."""
        users = {
            name: replace(user, passwords=NO_PASSWORD) if user.passwords and not user.by_token else user
            for name, user in self.access.users.items()
        }
        return replace(self, access=replace(self.access, users=users))

    def without(self, parts: Collection[str]) -> ClusterProfile:
        """Return the profile without the `parts` that `azimuth snapshot restore --without` names."""
        dropped = PARAMETERS if "parameters" in parts else ()
        dropped_rules = (NETWORK_ALLOW,) if "network-rules" in parts else ()
        names = self.settings.keys() - self.settings_with(*dropped, *dropped_rules).keys()
        return replace(
            self,
            access=acl.Access() if "users" in parts and self.access.users else self.access,
            settings={name: self.settings[name] for name in sorted(names)},
            tls=self.tls and "tls" not in parts,
            plain=self.plain and "plain" not in parts,
            key_provider="" if "encryption" in parts else self.key_provider,
        )


def decode_profile(data: bytes, key_provider: str) -> ClusterProfile:
    """Decode the profile of a backup that `key_provider` has opened. Raises SnapshotInvalid."""
    try:
        fields = json.loads(data)
        return ClusterProfile(
            acl.decode(bytes.fromhex(fields["access"])),
            {name: str(it) for name, it in fields["settings"].items() if name.startswith(_STORED_SETTINGS)},
            bool(fields["tls"]),
            bool(fields["plain"]),
            str(fields["sentinel_master_name"]),
            key_provider,
            is_stored=True,
        )
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise SnapshotInvalid(f"the users and settings in the backup cannot be read: {error}") from None
