"""Parses an exported history, and compares it with the original JSON lines.

Usage: `read_export.py EXPORT HISTORY`. It shares no code with the exporter.
"""

import json
import sys


def porcupine(text, events):
    operations = json.loads(text)
    # Counts the calls that did not fail. If a process begins a call although its previous call has
    # no recorded result, the outcome of the previous call is unknown.
    begun = {}
    calls = 0
    for event in events:
        if event["process"] == -1:
            continue
        if event["type"] == "invoke":
            calls += event["process"] in begun
            begun[event["process"]] = event
        elif begun.pop(event["process"], None):
            calls += event["type"] != "fail"
    assert len(operations) == calls + len(begun), f"{len(operations)} for {calls + len(begun)}"
    sent = {(event["process"], event["t"]): event for event in events if event["type"] == "invoke"}
    for operation in operations:
        assert set(operation) == {"ClientId", "Input", "Call", "Output", "Return"}, operation
        asked = sent[operation["ClientId"], operation["Call"]]
        for name in ("workload", "f", "key", "fence", "session", "ttl_ms", "value"):
            default = "" if name == "workload" else None
            assert operation["Input"][name] == asked.get(name, default), (name, operation, asked)
        assert 0 <= operation["Call"] <= operation["Return"] < 2**63, operation
        if operation["Output"] is None:
            assert operation["Return"] == 2**63 - 1, operation


if __name__ == "__main__":
    exported, history = sys.argv[1:]
    with open(history, encoding="utf-8") as lines:
        written = [json.loads(line) for line in lines]
    with open(exported, encoding="utf-8") as file:
        porcupine(file.read(), written)
