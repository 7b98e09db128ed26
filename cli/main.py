"""The entry point of `azimuth`, and the one place where an error becomes a line on stderr and an exit code.

Exit codes: 0 success (also when there was nothing to do), 1 failure, 2 usage error, 130 Ctrl-C, 143 SIGTERM,
129 SIGHUP. `demo` exits with 1 if a guarantee was violated, `bench` only if it could not measure. No
traceback is printed unless AZIMUTH_DEBUG is set.

Importing a command (cli/commands.py) is slow. So this module imports only built-in modules at the top, and
a signal that arrives during the import takes effect right after it.
"""

import gc
import io
import os
import signal
import sys
import time
from types import FrameType
from typing import NoReturn

from azimuth.cli.terminal import EscapingStream

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_INTERRUPTED = 130
QUIET_S = 10.0
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Ending:
    """A signal handler that turns SIGINT, SIGTERM and SIGHUP into exceptions, so that cleanup code runs.

    1. Only the first signal raises. Further ones are ignored, so that they do not interrupt the cleanup.
    2. After `quiet_s`, a signal raises again, because an exception can get lost, for example in a C callback.
    3. A signal that was ignored when the process started stays ignored (`nohup`).
    """

    def __init__(self) -> None:
        self.quiet_s = QUIET_S
        self._quiet_until = 0.0
        self._ready = False
        self._came: int | None = None

    def listen(self) -> None:
        """Install the signal handlers. A signal raises no exception until `ready` has been called."""
        for number in SIGNALS:
            if signal.getsignal(number) not in (signal.SIG_IGN, None):
                signal.signal(number, self.on_signal)

    def ready(self) -> None:
        """Allow signals to raise exceptions from now on. If a signal has already arrived, raise its exception
        at once."""
        self._ready = True
        if self._came is not None:
            self.on_signal(self._came, None)

    def over(self) -> None:
        """Ignore all further signals if the command was interrupted by one. A late signal must not change the
        exit code after the cleanup."""
        if self._came is not None:
            for number in SIGNALS:
                signal.signal(number, signal.SIG_IGN)

    def on_signal(self, number: int, frame: FrameType | None) -> None:
        if not self._ready:
            self._came = number if self._came is None else self._came
            return
        if time.monotonic() < self._quiet_until:
            return
        self._quiet_until = time.monotonic() + self.quiet_s
        self._came = number
        raise KeyboardInterrupt if number == signal.SIGINT else SystemExit(128 + number)


def complain(text: str) -> None:
    """Print an error on one line, without the logins of any URLs in it."""
    from azimuth.cluster.runtime.logs.url_logins import without_logins

    if text.startswith("Got unexpected extra argument") and any("://" in word for word in sys.argv):
        # The shell may have split a password, so these arguments are not shown.
        text = "Got unexpected extra arguments; put a URL in quotes if it contains spaces"
    print(f"azimuth: {' '.join(without_logins(text).split())}", file=sys.stderr)


def notes_of(error: BaseException | None) -> str:
    """Return the notes (`add_note`) of an exception as one string. Commands use notes to report, for example,
    data that they left behind."""
    return " ".join(getattr(error, "__notes__", ()))


def open_what_is_closed() -> None:
    """Open /dev/null in place of stdin, stdout or stderr if the process was started with that stream closed.

    Otherwise the next file that is opened would take over the stream's file descriptor.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode))  # noqa: SIM115  # stays open until exit


def set_up_output() -> None:
    """Make stdout and stderr line-buffered and UTF-8, whatever the locale, and escape control characters.

    Containers often have an ASCII locale, but programs that read our JSON output expect UTF-8.
    """
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            # surrogateescape, because file names are bytes; line-buffered in pipes, as on a terminal
            stream.reconfigure(encoding="utf-8", errors="surrogateescape", line_buffering=True)
    sys.stdout, sys.stderr = EscapingStream(sys.stdout), EscapingStream(sys.stderr)


def main() -> NoReturn:
    """Run a command; turn whatever goes wrong into one line and an exit code."""
    ending = Ending()
    ending.listen()
    open_what_is_closed()
    set_up_output()
    try:
        code = run_command(ending)
    except KeyboardInterrupt:
        code = EXIT_INTERRUPTED
    finally:
        ending.over()
    gc.freeze()  # the collections at exit would take half as long as the imports
    sys.exit(code)


def run_command(ending: Ending) -> int:
    import click

    from azimuth.cli.commands import cli
    from azimuth.cluster.errors import AzimuthError, UnsupportedRelease

    asked_for_help = getattr(click.exceptions, "NoArgsIsHelpError", ())  # click 8.2
    try:
        if len(sys.argv) > 1:
            cli.commands.get(sys.argv[1])  # imports the command, which a signal must not interrupt
        ending.ready()
        code = cli.main(prog_name="azimuth", standalone_mode=False)
        sys.stdout.flush()
        return code if isinstance(code, int) else 0
    except click.exceptions.Abort as error:
        if notes := notes_of(error.__cause__):
            complain(notes)
        return EXIT_INTERRUPTED
    except asked_for_help as error:
        error.show()
        return EXIT_USAGE
    except click.ClickException as error:
        complain(error.format_message())
        return error.exit_code
    except BrokenPipeError:
        # The reader closed the pipe (`| head`). Redirect stdout, so that the flush at exit does not fail too.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return EXIT_FAILED
    except UnsupportedRelease as error:  # it has a line for each command to run
        print(f"azimuth: {error}", file=sys.stderr)
        return EXIT_FAILED
    except (AzimuthError, OSError) as error:
        notes = notes_of(error)
        complain(f"{error}. {notes}" if notes else str(error))
        return EXIT_FAILED
    except SystemExit as error:
        if notes := notes_of(error):
            complain(notes)
        raise
    except Exception as error:
        if os.environ.get("AZIMUTH_DEBUG"):
            import traceback

            traceback.print_exc()
        complain(f"this is a bug: {type(error).__name__}: {error} (AZIMUTH_DEBUG=1 shows where)")
        return EXIT_FAILED


if __name__ == "__main__":
    main()
