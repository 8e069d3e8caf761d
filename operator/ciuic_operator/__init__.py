"""The DeepSeekJob operator observes each job, computes a plan with pure functions and executes that plan.

`controller/handlers.py` has the kopf handler. `watchdog` finds faults, `planner` decides, and `pods` builds the rank
pods. `connections` talks to the API server and the agents, and `outputs` has the alerts, metrics and records.
"""
