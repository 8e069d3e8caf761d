"""The reconcile loop: observe a job, call the planner and execute the plan."""
