"""Real processes, real faults, a recorded history and checkers that read nothing but the history.

::

    http1      one HTTP/1.1 connection that knows whether the first byte of a request left
    registry   the registry operations as requests and answers; what an attempt proves (ok, fail, info)
    environment a run's independence of the caller's shell
    waiting    polling a condition until a deadline
    process    one artemis-node process: start, signal, reap, log
    cluster    several of them: addresses, readiness, leader, teardown
    history    events, their file, and their pairing into operations
    pool       connections that are kept and used again
    proxy      TCP proxies that cut links per direction and record their traffic
    namespaces link cuts that drop packets in the kernel
    workload   the generator: unique elements added and whole-service reads, on all nodes
    nemesis    faults of processes, links, disks, members and versions, by a seeded plan
    owners     clients with short leases that stop and come back
    leases     the lease workload; tails computes expiry times, lease_report the verdict
    watchers   clients that watch one node after the other
    hopping    the watch workload; replay compares the received changes with reads
    images     loop-mounted file systems whose files are copied as a power cut leaves them
    powercut   power cuts of all nodes under load
    diskfaults full and stuck disks
    strace     a running process's system calls
    promises   checks in a trace that fsync precedes acknowledgements and votes
    strangers  unauthenticated peers on the Raft ports
    metrics    single values of a node's /metrics
    load       a simple write load without a history
    checker    the verdict: a pure function of a history
    run        one run from start to verdict
    report     the summary table

Run it as ``python -m jepsen_lite run --time 60`` with ``jepsen-lite`` on the import path.
"""
