import unittest

from app import Lengths
from kuorum_sdk import testing
from kuorum_sdk.admission import Allow, Code, Deny, PutOp, Request


class LengthsTest(unittest.TestCase):
    def test_a_long_value_is_refused(self) -> None:
        lengths = testing.plugin(Lengths, '{"value_bytes_max": 3}')
        self.assertEqual(lengths.check(Request(ops=[PutOp(b"/a", value_bytes=3)])), Allow())
        refused = Deny(Code.INVALID_ARGUMENT, "a value is longer than 3 bytes")
        self.assertEqual(lengths.check(Request(ops=[PutOp(b"/a", value_bytes=4)])), refused)

    def test_a_configuration_error_names_its_field(self) -> None:
        errors = testing.config_errors(Lengths, '{"value_bytes_max": "3"}')
        self.assertEqual(errors, ['value_bytes_max: invalid type: "3", expected an integer'])
