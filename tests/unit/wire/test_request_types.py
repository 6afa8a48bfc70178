"""The generated request types match the served API versions."""

from tools.generate_request_types import TARGET, module_text


def test_request_types_are_up_to_date() -> None:
    assert TARGET.read_text(encoding="utf-8") == module_text(), "run: python -m tools.generate_request_types"
