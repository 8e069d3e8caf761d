"""The tables, plots and help pages that the subcommands print."""
