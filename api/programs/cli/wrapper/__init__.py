"""Process supervision for ``artemis run`` and ``artemis lock``, the *wrappers*.

The *job* is the process group in which a wrapper was started. Under a lock, the processes are:

    wrapper             in the job                 renews the lock (``guard``), and relays signals (``job_control``)
      cat               in the job                 shows whether a signal was for the whole job (``relay``)
      witness.py        in the program's group     reports the signals that this group gets
      watchdog.py       in its own session         ends the program's processes before the lock's deadline
        sentinel        in the job                 shows that the job got SIGKILL or SIGSTOP, which nobody can catch
        the program     in the program's group

Plain ``artemis run`` has only ``cat`` and the program, both in the job.
"""
