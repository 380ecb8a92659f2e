"""Tests of `coordlib locks run`, as a real process with real children."""

from __future__ import annotations

import os
import pty
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psutil
import pytest

from coordlib import Cluster
from tests.support.platforms import needs_linux
from tests.support.programs import has_ended, pause, until

RUN = [sys.executable, "-m", "coordlib.cli", "locks", "run"]
pytestmark = pytest.mark.usefixtures("cluster")


@contextmanager
def running(*arguments: str, program: list[str] = RUN, **options: Any) -> Iterator[subprocess.Popen[str]]:
    """Start `coordlib locks run` without a terminal, as cron does."""
    options |= {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen([*program, *arguments], text=True, start_new_session=True, **options) as wrapper:
        try:
            yield wrapper
        finally:
            wrapper.kill()


def read_line(wrapper: subprocess.Popen[str]) -> str:
    assert wrapper.stdout is not None
    return wrapper.stdout.readline().strip()


def run_to_completion(*arguments: str) -> tuple[int, str, str]:
    with running(*arguments) as wrapper:
        output, errors = wrapper.communicate()
    return wrapper.returncode, output, errors


@pytest.mark.slow
def test_the_command_waits_for_the_lock_and_gets_its_token_and_its_own_arguments(cluster: Cluster) -> None:
    # `coordlib.connect()` must not reject COORDLIB_LOCK_TOKEN as an unknown setting.
    code = (
        "import coordlib, os, sys\n"
        "with coordlib.connect() as cluster:\n"
        "    assert cluster.lock('a').info().token == int(os.environ['COORDLIB_LOCK_TOKEN'])\n"
        "print(sys.argv[1:])\n"
        "sys.exit(7)"
    )
    lock = cluster.lock("a")
    assert lock.acquire()
    with running("a", "--", sys.executable, "-c", code, "--skip", "--", "-x") as wrapper:
        until(lambda: lock.info().waiters)
        lock.release()
        assert (*wrapper.communicate(), wrapper.returncode) == ("['--skip', '--', '-x']\n", "", 7)
    assert not lock.locked()


@pytest.mark.slow
def test_the_exit_status_survives_a_parent_that_ignores_sigchld() -> None:
    parent = ["bash", "-c", 'trap "" CHLD; exec "$@"', "bash"]
    assert subprocess.call([*parent, *RUN, "a", "--", "sh", "-c", "exit 7"]) == 7


@pytest.mark.slow
def test_a_busy_lock_is_skipped_or_times_out(cluster: Cluster) -> None:
    with cluster.lock("a"):
        assert run_to_completion("--skip", "a", "--", "echo", "ran") == (0, "", "")
        status, output, errors = run_to_completion("a", "--timeout", "0.01", "--", "echo", "ran")
        assert (status, output) == (124, "") and cluster.lock("a").info().owner in errors


WITH_AN_EARLY_NOTICE_AND_A_FAILED_LOOKUP = """
import sys
from coordlib import Lock, NoQuorum
from coordlib.cli import locks_run, main

def fail_once(lock, info=Lock.info):
    Lock.info = info
    raise NoQuorum("no answer")

Lock.info = fail_once
locks_run.NOTICE_SECONDS = 0.01
sys.exit(main(["locks", "run", *sys.argv[1:]]))
"""


@pytest.mark.slow
def test_a_long_wait_names_the_holder_once_unless_it_may_be_skipped(cluster: Cluster) -> None:
    program = [sys.executable, "-c", WITH_AN_EARLY_NOTICE_AND_A_FAILED_LOOKUP]
    lock = cluster.lock("a")
    assert lock.acquire()
    with running("a", "--", "echo", "ran", program=program) as wrapper:
        assert wrapper.stderr is not None
        assert f"waiting for lock 'a', which is held by {lock.info().owner!r}" in wrapper.stderr.readline()
        with running("a", "--skip", "--timeout", "0.3", "--", "echo", "ran", program=program) as skipping:
            assert (*skipping.communicate(), skipping.returncode) == ("", "", 0)
        lock.release()
        assert (read_line(wrapper), wrapper.stderr.read(), wrapper.wait()) == ("ran", "", 0)


@pytest.mark.slow
def test_failures_of_the_wrapper_have_their_own_exit_statuses(cluster: Cluster) -> None:
    assert run_to_completion("a", "--", "no-such-program")[0] == 127
    assert run_to_completion("a", "--", os.devnull)[0] == 126
    assert run_to_completion("a")[0] == run_to_completion("a" * 300, "--", "true")[0] == 125
    assert not cluster.lock("a").locked()


def test_an_unreachable_cluster_is_not_a_skip(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.close()
    monkeypatch.setenv("COORDLIB_START_TIMEOUT", "0.2")
    assert run_to_completion("--skip", "a", "--", "echo", "ran")[:2] == (125, "")


@pytest.mark.slow
@needs_linux("tracking the descendants of a command")
@pytest.mark.parametrize("send", [os.kill, os.killpg])
def test_a_signal_is_forwarded_and_the_lock_is_held_until_all_processes_exit(cluster: Cluster, send: Any) -> None:
    # A signal to the group reaches the job twice. The job ignores the second one, because running a trap for it would
    # interrupt `read` or, in dash, overwrite its exit status.
    clean_up = 'trap "" TERM; echo cleaning up; read line; exit'
    job = f"trap '{clean_up}' TERM; (echo ready; exec sleep 1000) & wait"
    script = 'trap "echo noted" USR1; exec 3<&0; sh -c "$1" <&3 & wait; wait; echo next'
    with running("a", "--", "sh", "-c", script, "sh", job, stdin=subprocess.PIPE) as wrapper:
        assert read_line(wrapper) == "ready"
        wrapper.send_signal(signal.SIGUSR1)  # once this has been forwarded, the wrapper has seen the job
        assert read_line(wrapper) == "noted"
        # The outer shell dies immediately on SIGTERM, while the job that it started is still cleaning up.
        send(wrapper.pid, signal.SIGTERM)
        assert read_line(wrapper) == "cleaning up" and cluster.lock("a").locked()
        assert "next" not in wrapper.communicate("continue\n")[0]
    assert wrapper.returncode == 128 + signal.SIGTERM and not cluster.lock("a").locked()


@pytest.mark.slow
def test_a_signal_during_the_wait_withdraws_the_request(cluster: Cluster) -> None:
    lock = cluster.lock("a")
    with lock, running("a", "--", "echo", "ran") as wrapper:
        until(lambda: lock.info().waiters)
        wrapper.terminate()
        assert (wrapper.communicate()[0], wrapper.returncode) == ("", 128 + signal.SIGTERM)
        assert lock.info().waiters == 0


@pytest.mark.slow
@needs_linux("signalling the descendants of a command")
@pytest.mark.parametrize("shell", ["sh", "setsid sh"])
def test_a_lost_lock_stops_the_command_and_its_children_even_if_they_ignore_sigterm(
    cluster: Cluster, shell: str
) -> None:
    script = f"{shell} -c \"trap '' TERM; echo ready; exec sleep 1000\" & wait"
    with running("--kill-after", "0.1", "a", "--", "sh", "-c", script) as wrapper:
        assert read_line(wrapper)
        cluster.lock("a").break_()
        _, errors = wrapper.communicate()  # this returns only when no process has the pipes open any more
    assert wrapper.returncode == 123 and "the command was stopped" in errors


@pytest.mark.slow
@needs_linux("signalling the descendants of a command")
def test_a_stop_signal_reaches_a_job_whose_parent_has_exited() -> None:
    script = "echo $(sleep 1000 > /dev/null 2>&1 & echo $!); exec sleep 1000"
    with running("a", "--", "sh", "-c", script) as wrapper:
        job = int(read_line(wrapper))
        wrapper.terminate()
        wrapper.wait()
        assert has_ended(job)


FAMILY = """
sleep 1000 & child=$!
setsid sleep 1000 & leader=$!
daemon=$(setsid sh -c 'sleep 1000 > /dev/null & echo $!')
echo $$ $child $leader $daemon
wait
"""


@pytest.mark.slow
@needs_linux("killing the descendants of a command")
@pytest.mark.parametrize("send", [os.kill, os.killpg])
def test_no_descendant_of_a_killed_wrapper_runs_beside_the_next_holder(cluster: Cluster, send: Any) -> None:
    with running("--kill-after", "0", "a", "--", "sh", "-c", FAMILY) as wrapper:
        family = [int(pid) for pid in read_line(wrapper).split()]
        send(wrapper.pid, signal.SIGKILL)
        with cluster.lock("a"):
            assert [has_ended(pid) for pid in family] == [True] * 4


@pytest.mark.slow
@needs_linux("killing the descendants of a command")
def test_the_lock_of_a_killed_wrapper_waits_for_a_slow_guardian(cluster: Cluster) -> None:
    """A second wrapper is killed later, and its lock shows when the member has noticed both deaths."""
    options = ("--kill-after", "0", "--session-ttl", "600")
    command = ("--", "sh", "-c", "echo $PPID; exec sleep 1000")
    with running(*options, "a", *command) as wrapper, running(*options, "b", *command) as later:
        guardian = int(read_line(wrapper))
        assert read_line(later)
        pause(guardian)
        try:
            for process in (wrapper, later):
                process.kill()
                process.wait()
            with cluster.lock("b"):
                assert cluster.lock("a").locked()
        finally:
            os.kill(guardian, signal.SIGCONT)
        assert cluster.lock("a").acquire()


@pytest.mark.slow
@needs_linux("tracking the descendants of a command")
def test_the_wrapper_stops_the_command_if_its_guardian_is_killed() -> None:
    script = 'trap "echo noted" USR1; sleep 1000 & echo $PPID; wait; wait'
    with running("a", "--", "sh", "-c", script) as wrapper:
        guardian = int(read_line(wrapper))
        wrapper.send_signal(signal.SIGUSR1)  # once this has been forwarded, the wrapper has seen the job
        assert read_line(wrapper) == "noted"
        os.kill(guardian, signal.SIGKILL)
        wrapper.communicate()  # this returns only when no process has the pipes open any more
    assert wrapper.returncode in (123, 128 + signal.SIGKILL)


@pytest.mark.slow
def test_a_command_that_finishes_may_leave_a_daemon_behind() -> None:
    status, output, _ = run_to_completion("a", "--", "sh", "-c", "sleep 1000 > /dev/null 2>&1 & echo $!")
    assert status == 0 and not has_ended(int(output))
    psutil.Process(int(output)).kill()


@pytest.mark.slow
@needs_linux("reading /proc")
@pytest.mark.parametrize(
    "command",
    [
        ["sed", "-En", "s/^Sig(Blk|Ign):.*(.{7})$/\\2/p", "/proc/self/status"],  # the C library owns later signals
        ["ls", "/proc/self/fd"],
    ],
    ids=["signals", "descriptors"],
)
def test_the_command_inherits_the_same_signals_and_descriptors_as_without_the_wrapper(command: list[str]) -> None:
    parent = ["bash", "-c", 'trap "" HUP; exec "$@" 7< /dev/null', "bash"]
    direct = subprocess.check_output([*parent, *command])
    assert subprocess.check_output([*parent, *RUN, "a", "--", *command]) == direct


@pytest.mark.slow
def test_the_lock_stays_busy_while_a_cut_off_command_may_still_be_stopping(cluster: Cluster) -> None:
    lock = cluster.lock("a")
    kill_after = ("--kill-after", "7200")  # longer than the longest delay
    assert run_to_completion(*kill_after, "a", "--", "true") == (0, "", "")
    assert not lock.locked()
    with running(*kill_after, "--session-ttl", "2", "a", "--", "sh", "-c", "echo ready; exec sleep 1000") as wrapper:
        assert read_line(wrapper)
        os.killpg(wrapper.pid, signal.SIGKILL)  # the cluster cannot tell this from a partition
    until(lambda: lock.info().state != "holding")
    assert lock.info().state == "delayed"
    assert run_to_completion("--skip", "a", "--", "echo", "ran") == (0, "", "")


@pytest.mark.slow
def test_killing_the_process_group_kills_the_whole_command() -> None:
    with running("a", "--", "sh", "-c", "sleep 1000 & echo $!; wait") as wrapper:
        grandchild = int(read_line(wrapper))
        os.killpg(wrapper.pid, signal.SIGKILL)
        until(lambda: has_ended(grandchild))


@pytest.mark.slow
def test_at_a_terminal_the_command_can_read_and_gets_ctrl_c() -> None:
    primary, terminal = pty.openpty()
    login = "import os, sys; os.login_tty(0); os.execv(sys.argv[1], sys.argv[1:])"
    command = [sys.executable, "-c", login, *RUN, "a", "--", "sh", "-c", "read word; echo got-$word; exec sleep 1000"]
    with subprocess.Popen(command, stdin=terminal) as wrapper, open(primary, "r+b", buffering=0) as user:
        os.close(terminal)
        user.write(b"it\n")
        assert any(b"got-it" in line for line in user)
        user.write(b"\x03")
        assert wrapper.wait() == 128 + signal.SIGINT
