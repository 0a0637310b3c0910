"""Run many small cases within one test, where pytest's own overhead would exceed them."""

import inspect
from collections.abc import Callable, Iterable
from functools import wraps
from typing import Any

Test = Callable[..., None]


def cases(names: str | tuple[str, ...], values: Iterable[Any]) -> Callable[[Test], Test]:
    """Like pytest.mark.parametrize, but within one test: a failure names its case, and fixtures are shared."""
    names = (names,) if isinstance(names, str) else names
    all_cases = [dict(zip(names, value if len(names) > 1 else (value,), strict=True)) for value in values]
    assert all_cases

    def decorate(test: Test) -> Test:
        @wraps(test)
        def run_all(**fixtures: Any) -> None:
            for case in all_cases:
                try:
                    test(**fixtures, **case)
                except BaseException as error:
                    error.add_note(f"in the case {case}")
                    raise

        signature = inspect.signature(test)
        others = [parameter for name, parameter in signature.parameters.items() if name not in names]
        run_all.__signature__ = signature.replace(parameters=others)  # type: ignore[attr-defined]
        return run_all

    return decorate
