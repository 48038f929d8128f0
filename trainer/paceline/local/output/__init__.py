"""The output of `paceline run`: progress, results and the processes' own output."""
