"""The operator's decisions and the status it writes, as pure functions of what it has observed."""
