"""The DeepSeekJob operator observes each job, computes a plan with pure functions and executes that plan."""
