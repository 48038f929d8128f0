"""Submit and manage trainings in a cluster, through kubectl and the user's kubeconfig.

Example:
    from paceline.client import Client, Script, Submission

    client = Client(namespace="team")
    name = client.submit(Submission.of_script(Script("train.py", workers=4)))
    print(client.wait(name).phase)
"""

from paceline.client.submission import Submission
from paceline.client.trainings import Client, TrainingInfo
from paceline.manifest.scripts import Script
from paceline_core.errors import SpecError

__all__ = ["Client", "Script", "SpecError", "Submission", "TrainingInfo"]
