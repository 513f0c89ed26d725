"""``python without_unix.py SCRIPT ARGUMENT…`` runs a script with the standard library reduced to what Windows has."""

import asyncio
import os
import runpy
import select
import selectors
import signal
import socket
import subprocess
import sys
import time
from fnmatch import fnmatchcase

MODULES = "fcntl grp pty pwd readline resource syslog termios tty uvloop"
NAMES = {
    os: """*chown chroot confstr eventfd* fchdir fchmod fdatasync fork* *statvfs get*gid get*uid getgroup* getloadavg
        getpgrp getpriority getrandom getsid killpg lockf memfd_create mkfifo nice openpty pidfd_open pipe2 posix_*
        pread* pwrite* readv register_at_fork sched_* sendfile set*id setpgrp sync sysconf tc*pgrp ttyname uname wait
        wait[34] waitid writev O_CLOEXEC O_DIRECT* O_NOCTTY O_NOFOLLOW O_NONBLOCK O_*SYNC O_TMPFILE W[A-Z]*""",
    select: "epoll poll EPOLL* POLL* PIPE_BUF",
    selectors: "EpollSelector PollSelector",
    signal: """alarm *itimer pause pidfd_* pthread_* siginterrupt sigpending sig*wait* ITIMER_* SIG_*BLOCK SIG_SETMASK
        SIG[BCHKPQRUVWX]* SIGALRM SIGIO* SIGST* SIGSYS SIGT[RST]*""",
    socket: "AF_UNIX CMSG_* MSG_DONTWAIT MSG_NOSIGNAL SO_REUSEPORT TCP_INFO TCP_QUICKACK TCP_USER_TIMEOUT *_fds",
    time: "CLOCK_* clock_* pthread_* tzset",
    asyncio: "*_unix_*",
}


def hide_unix():
    # Windows implements these in another way.
    socketpair, family = socket.socketpair, socket.AF_UNIX
    socket.socketpair = lambda: socketpair(family)
    selectors.DefaultSelector = subprocess._PopenSelector = selectors.SelectSelector
    subprocess._USE_POSIX_SPAWN = False

    sys.modules.update(dict.fromkeys(MODULES.split()))
    for module, patterns in NAMES.items():
        for name in dir(module):
            if any(fnmatchcase(name, pattern) for pattern in patterns.split()):
                delattr(module, name)
    for name in ("add_signal_handler", "add_reader", "add_writer"):  # they raise NotImplementedError
        setattr(asyncio.SelectorEventLoop, name, getattr(asyncio.AbstractEventLoop, name))
    sys.stdout.reconfigure(encoding="cp1252")


if __name__ == "__main__":
    if sys.platform != "win32":
        hide_unix()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
