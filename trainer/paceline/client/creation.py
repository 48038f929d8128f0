"""Create a submitted training: validate it, upload its code, and only then replace any training of the same name."""

import base64
import json
import secrets
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from copy import deepcopy

import msgspec

from paceline.client import (
    code_delivery,
    code_upload,
    folder_owner,
    operator_check,
    pod_settings,
    results,
    shared_claims,
    shared_dirs,
    storage,
)
from paceline.client.api import TRAININGS, Api, Object
from paceline.client.earlier_training import EarlierTraining
from paceline.client.folder_owner import FolderOwner
from paceline.client.kubectl import KubectlError
from paceline.client.storage import Location, Storage
from paceline.client.submission import CLAIMS, Submission
from paceline.client.training_info import TrainingInfo
from paceline_core.errors import SpecError
from paceline_core.lifecycle import oldest_release
from paceline_core.manifest.checkpoint_policy import Resume
from paceline_core.manifest.volume_path import VOLUME_SCHEME, VolumePath
from paceline_core.spec import API_VERSION, KIND
from paceline_core.story.description import SUBMISSION, SUBMITTER, Submitted

CODE_FOLDER = "code"  # In the training's folder of its storage.
NOTHING_KEPT = (
    "nothing that this training writes would be kept; add --storage pvc://CLAIM or s3://BUCKET, or mount a --volume, "
    "{}or pass --discard-results if you need no results"
)
RESULTS_OPEN = "despite --fresh, a training that resumes may get the files of an earlier one"
NAMES = {"secrets": "Secret", CLAIMS: "volume claim", "serviceaccounts": "service account"}


class Creation:
    """The creation of one training. `say` receives warnings and notices for the user."""

    def __init__(self, api: Api, submission: Submission, say: Callable[[str], object]) -> None:
        self._api = api
        self._submission = submission
        self._say = say
        self._name = submission.name
        self._document = deepcopy(submission.manifest)
        self._secrets: dict[str, dict[str, bytes]] = {}
        self._warnings = submission.warnings()
        self._stack = ExitStack()
        self._opened: dict[str, Storage] = {}
        self._owner = FolderOwner(namespace=api.namespace, submitter=api.user())
        self._earlier_owners: dict[str, FolderOwner | None] = {}  # By the URL of each folder that this training claims.

    def run(self, code_store: str | None, replace: bool, fresh: bool, delete: Callable[[str], object]) -> None:
        """Create the training. Raises SpecError.

        `delete` is called to delete a training that is being replaced, and must wait until that training is gone.
        """
        with self._stack:
            upload = self._add_code_and_secrets(code_store)
            shared_dirs.mount(self._document)
            self._check_references(code_store)
            existing = self._check_manifest(replace, fresh)
            self._check_results_are_kept()
            self._settle_checkpoints(existing, fresh)
            folder = self._open_results(fresh)
            earlier = folder and EarlierTraining(self._submission, folder, fresh)
            if earlier and (notice := earlier.notice(self._submission.command)):
                self._warnings.append(notice)
            self._record_owner()
            upload()
            for warning in self._warnings:
                self._say(warning)
            with ExitStack() as undo:
                for name, data in self._secrets.items():
                    self._api.create("secrets", _secret(name, data))
                    undo.callback(self._delete_secret, name)
                if existing is not None:
                    self._say(f"replacing {existing.description}")
                    delete(self._name)
                if fresh and (checkpoints := Location.of_policy(self._document, "checkpoint")) is not None:
                    self._open(checkpoints).run("remove-checkpoints")
                if folder and fresh:
                    self._close_results(folder)
                if earlier:
                    earlier.hand_over(self._say)
                self._stack.close()  # A volume that one node mounts at a time must be free for the training.
                created = TrainingInfo(self._api.create(TRAININGS, self._document))
                undo.pop_all()
        self._adopt(created)

    def _add_code_and_secrets(self, code_store: str | None) -> Callable[[], None]:
        """Complete the manifest, and return the function that uploads the code to its store."""
        submission = self._submission
        suffix = secrets.token_hex(4)  # The Secrets of an earlier training with this name may still exist.
        upload: Callable[[], None] = lambda: None  # noqa: E731
        submitted = Submitted(submission.storage or "")
        if submission.code is None and code_store is not None:
            raise SpecError(["--code-store has no code to store; also give --code"])
        if submission.code is not None:
            url = pod_settings.check_storage_url(code_store, "--code-store") if code_store else self._own_folder()
            code = self._stack.enter_context(code_upload.packed(submission.code, url is not None))
            if url is None:
                archive, self._secrets = code.in_secrets(f"{self._name}-code-{suffix}")
            else:
                folder = "" if code_store else CODE_FOLDER
                archive = code.in_store(f"{url}/{folder}".rstrip("/"))
                upload = lambda: code.upload(self._open(Location.of_url(url, submission.manifest)), folder)  # noqa: E731
            self._document = code_delivery.with_code(self._document, archive)
            submitted = Submitted(submitted.storage, archive.url, archive.sha256, *submission.code.commit())
        elif (earlier := submission.repeated) is not None and earlier.code_address:
            archive = code_delivery.Archive.at(earlier.code_address, earlier.code_sha256)
            self._document = code_delivery.with_code(self._document, archive)
            submitted = msgspec.structs.replace(earlier, storage=submitted.storage)
        variables = f"{self._name}-env-{suffix}"
        if data := pod_settings.move_to_secret(self._document, submission.private_variables, variables):
            self._secrets[variables] = data
        metadata = self._document["metadata"]
        facts = {SUBMITTER: self._owner.submitter, SUBMISSION: msgspec.json.encode(submitted).decode()}
        metadata["annotations"] = (metadata.get("annotations") or {}) | facts
        return upload

    def _check_manifest(self, replace: bool, fresh: bool) -> TrainingInfo | None:
        """Have the API server and the operator check the training. Return the one that it replaces, or None."""
        spec = self._document["spec"]
        if not pod_settings.trainer_of(self._document).get("image"):
            raise SpecError([f"{self._name}: its workers have no image; set one in the manifest, or with --image"])
        if TrainingInfo(self._document).holds_results and not self._api.may_exec():
            del spec["results"]
            self._warn("the results cannot come back, because you may not run commands in pods")
        try:
            existing = self._dry_run(replace)
            deletes = fresh or existing is not None
            if deletes or "results" in spec or "noProgressSeconds" in (spec.get("runPolicy") or {}):
                operator_check.check(self._api, self._document, deletes, self._warn)
        except SpecError as error:
            if unknown := operator_check.unknown_fields(error):
                raise operator_check.too_old(unknown) from None
            raise
        return existing

    def _dry_run(self, replace: bool) -> TrainingInfo | None:
        try:
            spec = oldest_release.required_by(self._document["spec"])
            self._api.create(TRAININGS, self._document | {"spec": spec}, dry_run=True)
        except KubectlError as error:
            if error.reason != "AlreadyExists":
                raise
        else:
            return None
        resource = self._api.get(TRAININGS, self._name)
        existing = None if resource is None else TrainingInfo(resource)
        if existing is not None and not replace:
            taken = f"a training named {self._name} already exists in namespace {self._api.namespace}"
            raise SpecError([f"{taken} ({existing.summary}): choose another --name, or delete it first with --replace"])
        return existing

    def _check_references(self, code_store: str | None) -> None:
        """Check that the Kubernetes objects named in the options exist. Raises SpecError.

        Also add the affinity for pods that share a volume claim.
        """
        references = list(self._submission.references)
        if code_store and code_store.startswith(VOLUME_SCHEME):
            references.append((CLAIMS, VolumePath.parse(code_store).claim))
        record = self._document["spec"].get("record") or {}
        if record.get("to", "").startswith(VOLUME_SCHEME):
            references.append((CLAIMS, VolumePath.parse(record["to"]).claim))
        claims = []
        missing = []
        for kind, name in dict.fromkeys(references):
            found = self._api.get(kind, name)
            if found is None:
                where = f"there is no {NAMES[kind]} {name} in namespace {self._api.namespace}"
                missing.append(f"{where}; create it, or name another")
            elif kind == CLAIMS:
                claims.append(found)
        if missing:
            raise SpecError(missing)
        for warning in shared_claims.place_together(self._document, claims):
            self._warn(warning)

    def _settle_checkpoints(self, existing: TrainingInfo | None, fresh: bool) -> None:
        """Raise SpecError if earlier checkpoints exist and the user has chosen neither --resume nor --fresh."""
        policy = self._document["spec"].get("checkpoint") or {}
        is_settled = fresh or not policy.get("to") or policy.get("resume") == Resume.AUTO
        choice = "pass --resume to continue from there, or --fresh to delete its checkpoints and start over"
        choice += ", or choose another --name" if self._submission.repeated else ""
        earlier = (existing.resource["spec"].get("checkpoint") or {}).get("to") if existing else None
        is_shared = existing is not None and earlier == policy.get("to")
        is_training = existing is not None and existing.phase == "Running" and existing.status.get("step")
        if existing is not None and is_shared and is_training and not is_settled:
            raise SpecError([f"{existing.description} saves a checkpoint when it is replaced: {choice}"])
        if (url := self._own_folder()) is not None:  # This also checks that the storage is usable.
            folder = self._open(Location.of_url(url, self._submission.manifest))
            folder.run("newest-checkpoint")
            self._check_owner(folder, fresh)
        if not (fresh or (not is_settled and (url or is_shared))):
            return
        try:
            location = Location.of_policy(self._document, "checkpoint")
            step = json.loads(self._open(location, writes=False).run("newest-checkpoint")) if location else None
        except SpecError as error:
            if fresh:
                raise
            self._warn(f"the training fails if it finds earlier checkpoints ({error})")
            return
        if location is not None and fresh:
            self._check_owner(self._open(location), fresh)
        elif location is not None and step is not None:
            owner = existing.description if existing else self._earlier_owners.get(location.url)
            whose = f" of {owner}" if owner else ""
            raise SpecError([f"{location.url} has a checkpoint{whose} at step {step}: {choice}"])

    def _check_owner(self, folder: Storage, fresh: bool) -> None:
        """Raise SpecError if a folder belongs to another namespace, unless the user takes it over."""
        if folder.url in self._earlier_owners:
            return
        takes_over = self._submission.take_over
        fix = "choose another --name or folder, or pass --take-over if nobody else uses it any more"
        owner = None
        try:
            owner = folder_owner.read(folder)
        except SpecError as error:
            if not takes_over:
                unknown = f"the owner of {folder.url} is unknown ({error}); {fix}"
                if fresh:
                    raise SpecError([unknown]) from None
                self._warn(unknown)
                return
        if owner is not None and owner != self._owner:
            if owner.namespace != self._owner.namespace and not takes_over:
                raise SpecError([f"{folder.url} belongs to {owner}; {fix}"])
            self._warn(f"{folder.url} was last used by {owner}")
        self._earlier_owners[folder.url] = owner

    def _record_owner(self) -> None:
        for url, earlier in self._earlier_owners.items():
            try:
                if earlier != self._owner:
                    folder_owner.write(self._opened[url], self._owner)
            except SpecError as error:
                self._warn(f"the folder's owner could not be recorded ({error})")

    def _open_results(self, fresh: bool) -> Storage | None:
        """Return the training's folder under `results.to`, or None if the client need not or cannot reach it."""
        if (self._submission.resume_from or shared_dirs.of(self._document)) and (
            location := Location.of_policy(self._document, "results")
        ):
            self._check_owner(self._open(location), fresh=True)
            return self._open(location)
        if not fresh:
            return self._opened.get(self._own_folder() or "")
        try:
            if (location := Location.of_policy(self._document, "results")) is None:
                return None
            is_checked = location.url in self._earlier_owners
            folder = self._open(location, writes=False)
            if not is_checked:
                folder.run("newest-checkpoint")  # The manifest's own store may be open only to the pods.
        except SpecError as error:
            self._warn(f"{RESULTS_OPEN} ({error})")
            return None
        self._check_owner(folder, fresh=True)
        return folder

    def _close_results(self, folder: Storage) -> None:
        try:
            folder.run("close-results")
        except SpecError as error:
            self._say(f"warning: {RESULTS_OPEN} ({error})")

    def _warn(self, text: str) -> None:
        self._warnings.append(f"warning: {text}")

    def _check_results_are_kept(self) -> None:
        """Raise SpecError if all files of the training would end with its pods, unless the user has said so."""
        spec = self._document["spec"]
        has_storage = "results" in spec or (spec.get("checkpoint") or {}).get("to")
        if not (has_storage or pod_settings.has_lasting_volume(self._document) or self._submission.discard_results):
            follow = "or add --follow, " if self._api.may_exec() else ""
            raise SpecError([NOTHING_KEPT.format(follow)])

    def _own_folder(self) -> str | None:
        """Return the URL of the training's folder in the storage of --storage."""
        return self._submission.storage and f"{self._submission.storage}/{self._name}"

    def _open(self, location: Location, writes: bool = True) -> Storage:
        if location.url not in self._opened:
            opening = storage.opened(self._api, location, writes, set_volume_group=self._submission.set_volume_group)
            self._opened[location.url] = self._stack.enter_context(opening)
        return self._opened[location.url]

    def _delete_secret(self, name: str) -> None:
        with suppress(SpecError):
            self._api.delete("secrets", name)

    def _adopt(self, created: TrainingInfo) -> None:
        """Make the training own its Secrets, and record its results' location so that it outlives the training."""
        owner = {"apiVersion": API_VERSION, "kind": KIND, "name": self._name, "uid": created.uid}
        for name in self._secrets:
            self._api.patch("secrets", name, {"metadata": {"ownerReferences": [owner]}})
        try:
            results.record(self._api, created)
        except SpecError as error:
            self._say(f"warning: once {self._name} is deleted, `paceline download` needs its storage's URL ({error})")


def _secret(name: str, data: Mapping[str, bytes]) -> Object:
    encoded = {key: base64.b64encode(value).decode() for key, value in data.items()}
    return {"metadata": {"name": name, "labels": results.LABELS}, "immutable": True, "data": encoded}
