"""Console output and error types shared by all subcommands."""
