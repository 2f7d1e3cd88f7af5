"""Keeps backups as files of the directory that is granted as "backups"."""

from kuorum_sdk import export
from kuorum_sdk.blobs import Blobs
from kuorum_sdk.host import files


@export
class Folder(Blobs):
    def create(self, name: str) -> files.Writer:
        return files.create("backups", name)

    def sizes(self, prefix: str) -> dict[str, int]:
        return {entry.path: entry.bytes for entry in files.list_entries("backups", prefix)}

    def get(self, name: str, offset: int, bytes_max: int) -> bytes:
        return files.read("backups", name, offset, bytes_max)

    def delete(self, name: str) -> None:
        files.remove("backups", name)
