"""A stand-in for `sops`, and files in its formats. The upstream tests use the real one."""

import base64
import json
from pathlib import Path

# It "decrypts" the first value of its input, and records how it was called.
_SCRIPT = r"""#!/bin/sh
/usr/bin/env >"$0.environment"
PATH=/usr/bin:/bin
echo "$@" >>"$0.calls"
cat >"$0.input"
[ "$SOPS_AGE_KEY" = right ] || { echo "leaked line" >&2; exit "${SOPS_STATUS:-128}"; }
grep -o 'data:[^,]*' "$0.input" | head -n 1 | cut -c 6- | base64 -d
"""


def install_fake_sops(directory: Path) -> dict[str, str]:
    """Write the program into a directory; return the variables with which it decrypts."""
    (directory / "sops").write_text(_SCRIPT)
    (directory / "sops").chmod(0o755)
    return {"PATH": f"{directory}:/usr/bin:/bin", "SOPS_AGE_KEY": "right"}


def encrypt(plaintext: str, file_format: str = "binary", iv: str = "AAAA") -> str:
    """Return a file for which the stand-in prints `plaintext`; it has an age and a Vault key."""
    data = base64.b64encode(plaintext.encode()).decode()
    value = f"ENC[AES256_GCM,data:{data},iv:{iv},tag:AAAA,type:str]"
    flat = ["age__list_0__map_recipient=age1x", "hc_vault__list_0__map_key_name=k", f"mac={value}"]
    metadata = {"age": [{"recipient": "age1x"}], "hc_vault": [{"key_name": "k"}], "mac": value}
    return {
        "binary": json.dumps({"data": value, "sops": metadata}),
        "json": json.dumps({"A": value, "sops": metadata}),
        "dotenv": f"A={value}\n" + "".join(f"sops_{line}\n" for line in flat),
        "ini": f"[s]\nA = {value}\n\n[sops]\n" + "".join(f"{line}\n" for line in flat),
        "yaml": f"A: {value}\nsops:\n    hc_vault:\n        - key_name: k\n"
        f"    age:\n        - recipient: age1x\n    mac: {value}\n",
    }[file_format]
