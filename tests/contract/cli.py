"""Run CLI commands in this process."""

from typer import Typer
from typer.testing import CliRunner, Result


def invoke(app: Typer, *arguments: str) -> Result:
    """Run a command, and raise its error."""
    done = CliRunner().invoke(app, list(arguments))
    if done.exception and not isinstance(done.exception, SystemExit):
        raise done.exception
    return done
