import unittest

from app import Folder
from kuorum_sdk import testing
from kuorum_sdk.backup_target import Meta, Object


class FolderTest(unittest.TestCase):
    def test_a_backup_is_read_as_it_was_written(self) -> None:
        folder = testing.plugin(Folder)
        meta = Meta("b1", revision=7, size_hint_bytes=3)
        upload = folder.begin(meta)
        upload.write(0, b"ab")
        upload.write(2, b"c")
        self.assertEqual(folder.list_objects(), [])
        stored = upload.finish(bytes(32))
        self.assertEqual((stored.bytes, stored.location), (3, "b1@7@0@0@@"))

        self.assertEqual(folder.list_objects(), [Object(meta, bytes=3, complete=True)])
        self.assertEqual(folder.open("b1").read(1, 10), b"bc")
        folder.remove("b1")
        self.assertEqual(testing.host.contents, {})
