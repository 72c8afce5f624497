"""Normalises observations, finds their differences, and matches those against differences.toml."""

import dataclasses
import json
import pathlib
import re
import tomllib

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

ID = re.compile(r"\b(RM|PA|TR|DTR|EV|ND|AD|AJ|AW)_[A-Za-z0-9]{8,}")
# Of a time, only the number of digits is compared, which shows the unit.
TIME = re.compile(r"(.*_at|creation_time)(_ms)?|timestamp|exp|nbf|iat")
# Of these random or counted values, only the presence is compared.
RANDOM = {"version", "cid", "sdp_cid", "mid", "ssrc", "repair_ssrc", "turn_password", "sif_trailer", "node_id", "token"}
# LiveKit updates these counts every 5 s. The scenario `room_counts` waits for them.
DELAYED = {"num_participants", "num_publishers"}
# These lists have no defined order, so their items are matched by a field.
UNORDERED = {
    "rooms": "name",
    "participants": "identity",
    "other_participants": "identity",
    "tracks": "name",
    "data_tracks": "name",
    "enabled_codecs": "mime",
    "enabled_publish_codecs": "mime",
}


def snake_case(name):
    """Converts a JSON field name to its protobuf name. Returns other keys unchanged."""
    is_field = re.fullmatch("[a-z][A-Za-z]*", str(name))
    return re.sub("[A-Z]", lambda letter: "_" + letter[0].lower(), name) if is_field else str(name)


def normalised(value, names, without=(), field=""):
    """Returns JSON data without the fields in `without`. Replaces each id by its prefix and its entry in `names`."""
    if isinstance(value, Message):
        value = MessageToDict(value, preserving_proto_field_name=True)
    if value and field in RANDOM:
        return "<set>"
    if value and TIME.fullmatch(field):
        return f"<{type(value).__name__} of {len(str(value))} digits>"
    if isinstance(value, list) and field in UNORDERED and all(isinstance(item, dict) for item in value):
        keyed = {}
        for item in value:
            key = item.get(UNORDERED[field], "")
            while key in keyed:
                key += "+"
            keyed[key] = normalised(item, names, without)
        return keyed
    if isinstance(value, dict):
        fields = ((key, snake_case(key), item) for key, item in value.items())
        return {key: normalised(item, names, without, name) for key, name, item in fields if name not in {*without, *DELAYED}}
    if isinstance(value, (list, tuple)):
        return [normalised(item, names, without) for item in value]
    if isinstance(value, str):
        return ID.sub(lambda found: f"{found[1]}_<{names.get(found[0], 'id')}>", value)
    return value


@dataclasses.dataclass
class Difference:
    at: str
    livekit: str
    flotilla: str

    def __str__(self):
        return f"{self.at}\n    livekit:  {self.livekit[:400]}\n    flotilla: {self.flotilla[:400]}"


def differences(at, livekit, flotilla):
    if at.endswith(".attributes"):
        # Protobuf omits an empty map. Each attribute is a difference of its own.
        livekit, flotilla = ({} if one == "<absent>" else one for one in (livekit, flotilla))
    if isinstance(livekit, list) and isinstance(flotilla, list):
        livekit, flotilla = dict(enumerate(livekit)), dict(enumerate(flotilla))
    if isinstance(livekit, dict) and isinstance(flotilla, dict):
        for key in livekit | flotilla:
            yield from differences(f"{at}.{snake_case(key)}", livekit.get(key, "<absent>"), flotilla.get(key, "<absent>"))
    elif livekit != flotilla:
        yield Difference(at, *(one if isinstance(one, str) else json.dumps(one) for one in (livekit, flotilla)))


def summary(found):
    """Returns one text for each group of differences with the same field and values."""
    groups = {}
    for one in found:
        groups.setdefault((one.at.rpartition(".")[2], one.livekit, one.flotilla), []).append(one)
    return [f"unlisted ({len(group)}x): {group[0]}" for group in groups.values()]


def as_list(patterns):
    return [patterns] if isinstance(patterns, str) else patterns


def matches(patterns, text):
    return any(re.fullmatch(".*".join(map(re.escape, one.split("*"))), text, re.DOTALL) for one in as_list(patterns))


class Listed:
    """The accepted differences."""

    def __init__(self):
        entries = tomllib.loads(pathlib.Path(__file__).with_name("differences.toml").read_text())["difference"]
        for entry in entries:
            assert entry.keys() == {"at", "livekit", "flotilla", "reason"} and entry["reason"], f"incomplete: {entry}"
        self.entries = [entry | {"at": at} for entry in entries for at in as_list(entry["at"])]
        self.used = []

    def unlisted(self, livekit, flotilla):
        """Yields the differences between two runs that no entry accepts."""
        observed = livekit.observed, flotilla.observed
        if livekit.failures or flotilla.failures:
            # A failed run lacks its later observations.
            observed = [{label: one[label] for label in observed[0] if label in observed[1]} for one in observed]
        for one in differences(livekit.scenario.name, *observed):
            accepting = [entry for entry in self.entries if all(matches(entry[key], text) for key, text in vars(one).items())]
            self.used += accepting
            if not accepting:
                yield one

    def stale(self):
        return [entry["at"] for entry in self.entries if entry not in self.used]
