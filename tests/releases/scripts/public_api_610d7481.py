"""The additions of 610d7481 to the API that public_api.py uses. Do not adapt it to new code."""

from paceline.client import Client, Script, StoredTraining, Submission

submission = Submission(Script("train.py").manifest(), resume_from=None, command="paceline submit train.py")
assert submission.with_options(storage="pvc://team", resume_from="0a1b").resume_from == "0a1b"
stored = StoredTraining(id="0a1b", state="failed", time=0, files=1, size=2, shared_dirs=("out",), is_resumed=True)
assert (stored.shared_dirs, stored.is_resumed) == (("out",), True)
assert callable(Client.stored_trainings)
