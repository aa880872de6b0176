"""Scheduling: everything that can delay a command in a logical unit.

Most commands wait for nothing. They finish within one call on the event loop, where nothing can run
between their steps, so they enter none of these structures. While a logical unit has a reason for
the slow path (`slow_path.Reason`), every command is checked against the table below.

A task passes these waits from top to bottom. `Task.state` is RECEIVING in the first, QUEUED in the
next three groups, and RUNNING in the last. An abort ends every wait, except that for the store.

    waits for                      until                              module
    ---------------------------------------------------------------------------------------
    its data-out                   the last Data-Out PDU arrives      (the transport)

    Is it delayed?
      an injected fault            the latency or the fault ends      fault_injection
      the initiator's rate limit   the limit's timer fires            rate_limits
      the disk's rate limit        the limit's timer fires            rate_limits
      room for write-back data     the previous batch is flushed      write_back
      a turn for a large write     an earlier one has ended           write_back

    Is it blocked?
      a quiesce                    the quiesce ends                   task_set
      an overlapping stale write   that write finishes                task_set
      ORDERED or HEAD OF QUEUE     those tasks finish or are aborted  task_set

    Does the disk have room?
      a queue slot                 one of its kind is released        queue_slots

    While it runs
      a range lock                 older conflicting locks are freed  range_locks
      the slot for long commands   another command ends its part      task_set
      a slot for a piece to copy   another copy ends its piece        commands.copying
      the store                    the I/O completes                  (storage)

A QUEUED task is not using the medium. It is checked again before it runs
(`commands.admission.check_state`), so a PREEMPT or a quiesce waits only for RUNNING tasks. A
write whose nexus was fenced during any wait fails, even if the fence is gone (`Task.fenced_from`).
"""
