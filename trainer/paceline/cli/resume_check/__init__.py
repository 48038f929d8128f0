"""`paceline check-resume`: test whether a script resumes exactly after a kill."""
