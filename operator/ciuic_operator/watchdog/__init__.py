"""The watchdog: it watches every job's heartbeats, GPU metrics and logs, and finds the rank, pod or node at fault.

The agent in each pod sends a report at each change, and at least every 30 seconds. The modules here are pure functions
of those reports and of the state in Kubernetes. They only find faults. The planner's rules, which
`ciuic_operator.planner.RULES` lists in order, then restart the ranks from the latest checkpoint, replace a pod or fail
the job, and `ciuic_operator.outputs.alerts` tells people. `spec.watchdog` configures both.

Heartbeats
----------
Each rank records its step and phase in shared memory, and each agent pings its neighbors.

- `hang_detection` finds that all ranks have stalled, and `hang_attribution` finds the rank that blocks the others.
  `hang_proof` finds that all are blocked in one collective, and `stack_reads` repeats a read that has failed. The rule
  is `planner.recovery.hang.handle_hang`.
- `heartbeats` finds lost pods and network partitions. The rule is `planner.recovery.fault_rules.handle_lost_pods`.
- `stragglers` finds slow ranks. They cause a warning, and `planner.recovery.drain.move_pods` moves them on request.

GPU metrics
-----------
The agent reads XID errors, utilization, memory and throttling from NVML, in `ciuic_agent.health`.

- `gpu_faults` decides which errors leave a GPU unusable. `handle_failure` and `handle_hang` then move its pod.
- `gpu_usage` uses the other metrics to explain a stall or a straggler.

Logs
----
The agent matches each line against the log rules, in `ciuic_agent.ranks.log_watch`.

- `log_rules` evaluates the built-in rules for fatal CUDA and NCCL errors, and those of the job. The rules are
  `planner.recovery.fault_rules.apply_log_rules` and `apply_fatal_log_rules`.

Crashes
-------
- `faults` lists the exits of ranks and the failures of pods, and `root_cause` separates the cause from its effects.
  The rule is `planner.recovery.fault_rules.handle_failure`.
- `ray_actors` and `pending_pods` explain Ray jobs and pods that do not start.

A rule that restarts the job ends in `planner.recovery.failure_policy.restart_or_fail`. docs/design/index.md follows a
hang through the code, and docs/design/fault-detection.md gives the reasons.
"""
