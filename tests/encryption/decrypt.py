#!/usr/bin/python3
"""Decrypts a replica or an exported image of an encrypted volume, without Stor.

It follows docs/reference/encryption-format.md, and needs Debian's python3-argon2 and python3-cryptography.
"""

import argparse
import codecs
import contextlib
import os
import sys
from pathlib import Path
from typing import BinaryIO

from argon2.low_level import Type, hash_secret_raw
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

PREFIX = "stor-key:1:aes-256-xts:aes-256-gcm:argon2id:"


def passphrase(content: bytes) -> bytes:
    """Returns the passphrase in a key file."""
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        with contextlib.suppress(UnicodeDecodeError):
            content = content.decode("utf-16").encode()
    else:
        content = content.removeprefix(codecs.BOM_UTF8)
    return content.rstrip(b"\r\n")


def unwrap(wrapped: str, secret: bytes) -> bytes:
    """Returns the 64 bytes of the data key."""
    if not wrapped.startswith(PREFIX):
        raise ValueError("the wrapped key does not have format 1")
    memory_kib, iterations, salt, nonce, sealed = wrapped.removeprefix(PREFIX).split(":")
    wrapping_key = hash_secret_raw(
        secret,
        bytes.fromhex(salt),
        time_cost=int(iterations),
        memory_cost=int(memory_kib),
        parallelism=1,
        hash_len=32,
        type=Type.ID,
    )
    header = wrapped.rpartition(":")[0].encode()
    return AESGCM(wrapping_key).decrypt(bytes.fromhex(nonce), bytes.fromhex(sealed), header)


def decrypt(key: bytes, sector_size: int, source: BinaryIO, target: BinaryIO) -> None:
    """Copies the plaintext of every sector. Sectors of zeroes become holes."""
    zeroes, number = bytes(sector_size), 0
    while sector := source.read(sector_size):
        if sector != zeroes:
            cipher = Cipher(algorithms.AES(key), modes.XTS(number.to_bytes(16, "little")))
            target.seek(number * sector_size)
            target.write(cipher.decryptor().update(sector))
        number += 1
    target.truncate(number * sector_size)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--key-file", type=Path, required=True)
    parser.add_argument("--wrapped-key", required=True)
    parser.add_argument("--sector-size", type=int, choices=[512, 4096], required=True)
    parser.add_argument("replica", type=Path)
    parser.add_argument("image", type=Path, help="the file to create")
    args = parser.parse_args()
    os.umask(0o077)
    try:
        key = unwrap(args.wrapped_key, passphrase(args.key_file.read_bytes()))
        with args.replica.open("rb") as source, args.image.open("xb") as target:
            decrypt(key, args.sector_size, source, target)
    except InvalidTag:
        sys.exit(f"decrypt.py: {args.key_file} does not open the wrapped key")
    except (OSError, ValueError) as error:
        sys.exit(f"decrypt.py: {error}")


if __name__ == "__main__":
    main()
