"""The startup hook, which observes, resumes and restarts unmodified training scripts. See docs/design/scripts.md.

It runs in the user's interpreter, so it supports Python 3.9 and imports only the standard library. Start reading at
`startup`.

- What a process is, and how it ends: `registration`, `launcher_support`, `ray_support`, `shell_scripts` and `exits`.
- Frameworks: `frameworks` has their names. Once a program imports one, `libraries` has the `installer` attach the
  `adapters` and those from `entry_points`, which wrap functions with `patching`.
- Progress: `heartbeats` receives the steps. `activity` and `divergence` find hangs and NaN values.
- Checkpoints: the package `checkpoints` receives the saves and loads, `resume` decides and checks a resume, and
  `observations` shares both with the agent. `requested_saves` makes a script save at a step of our choice. The ranks
  agree through `meetings`.
- Warm restarts: the package `forks`.
"""
