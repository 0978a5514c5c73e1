"""Writes the table and the picture of the results into README.md, and packs their histories."""

import json
import re
import tarfile
from datetime import date
from pathlib import Path

from systems import SYSTEMS
from trial import FAULTS

PAGE = Path(__file__).with_name("README.md")
PICTURE = Path(__file__).with_name("late-writes.svg")
HISTORIES = Path(__file__).with_name("histories.tar.xz")
BAR = 14
WIDTH = 300
LEFT = 220
TOP = 58
ROW = 22


def write(results):
    """Replaces what follows each comment `Written by bench/faults/run: …` of the page."""
    runs = {
        system: {
            fault: [
                json.loads(file.read_text())
                for file in results.glob(f"{system}-{fault}-[0-9]*.json")
            ]
            for fault in FAULTS
        }
        for system in SYSTEMS
    }
    seeds = span(len(seeds) for faults in runs.values() for seeds in faults.values() if seeds)
    days = sorted({str(date.fromtimestamp(file.stat().st_mtime)) for file in results.iterdir()})
    parts = {
        "date": f"Measured on {' and '.join(days)}. Repetitions of each run: {seeds}.\n",
        "table": table(runs),
    }
    pattern = re.compile(r"(<!-- Written by bench/faults/run: (.+?)\. -->\n).*?(?=<!-- End)", re.S)
    PAGE.write_text(pattern.sub(lambda part: part[1] + parts[part[2]], PAGE.read_text()))
    PICTURE.write_text(picture(runs))
    with tarfile.open(HISTORIES, "w:xz") as archive:
        archive.add(results, "results")


def table(runs):
    rows = [
        {"library": f"[{system.library}]({system.documentation})", "service": system.service.title}
        | cells(runs[name])
        for name, system in SYSTEMS.items()
    ]
    lines = [rows[0].keys(), ["---"] * len(rows[0]), *(row.values() for row in rows)]
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def cells(runs):
    """The cells of a system by title, from its runs for each fault."""
    checked = total(runs["pause"], "checked_late"), total(runs["pause"], "checked")
    split = total(runs["split"], "late"), total(runs["split"], "holders")
    others = [run for fault in FAULTS if fault != "split" for run in runs[fault]]
    others = total(others, "late") - checked[0], total(others, "holders") - checked[1]
    counts = {"paused after the check": checked, "master cut off": split, "other faults": others}
    return {title: f"{late} of {all}" if all else "–" for title, (late, all) in counts.items()} | {
        "with a fence": with_a_fence(runs),
        "standstill, s": span((run["standstill"] for run in runs["kill_one"]), digits=1),
    }


def with_a_fence(runs):
    fenced = [run for seeds in runs.values() for run in seeds if run["fenced_writes"]]
    return f"{total(fenced, 'fenced_lost')} lost" if fenced else "no fence"


def total(runs, name):
    return round(sum(run[name] for run in runs))


def span(numbers, digits=0):
    """The least and the greatest number, such as `3 to 5`."""
    ordered = [f"{number:.{digits}f}" for number in sorted(numbers)]
    return " to ".join(dict.fromkeys(ordered[:1] + ordered[-1:])) or "–"


def picture(runs):
    """For each system, the part of the paused holders that wrote late, and what a fence changes."""
    measured = [name for name in SYSTEMS if runs[name]["pause"]]
    height = TOP + ROW * len(measured) + 12
    right = LEFT + WIDTH + 60
    lines = [
        f'<svg width="720" height="{height}" viewBox="0 0 720 {height}" '
        'xmlns="http://www.w3.org/2000/svg" font-family="sans-serif" font-size="12">',
        f'<rect width="720" height="{height}" fill="#FFFFFF"/>',
        label(16, 22, "A holder is paused after it has checked its lock", size=15),
        label(LEFT, 48, "without a fence: holders that wrote late"),
        label(right, 48, "with a fence: updates"),
    ]
    for row, name in enumerate(measured):
        service = SYSTEMS[name].service
        library = SYSTEMS[name].library
        y = TOP + ROW * row
        pauses = runs[name]["pause"]
        part = total(pauses, "checked_late") / max(total(pauses, "checked"), 1)
        lines += [
            label(LEFT - 10, y + 11, f"{library} on {service.title}", "end"),
            f'<rect x="{LEFT}" y="{y}" width="{WIDTH * part:.0f}" height="{BAR}" fill="#C0392B"/>',
            label(LEFT + WIDTH * part + 6, y + 11, f"{100 * part:.0f} %"),
            label(right, y + 11, with_a_fence(runs[name])),
        ]
    return "\n".join([*lines, "</svg>\n"])


def label(x, y, text, anchor="start", size=12):
    return f'<text x="{x:.0f}" y="{y}" text-anchor="{anchor}" font-size="{size}">{text}</text>'
