"""Writes the tables and the picture of the results into README.md, and packs their histories."""

import json
import re
import tarfile
from datetime import date
from pathlib import Path

from systems import SYSTEMS

PAGE = Path(__file__).with_name("README.md")
PICTURE = Path(__file__).with_name("late-writes.svg")
HISTORIES = Path(__file__).with_name("histories.tar.xz")
BAR, WIDTH, LEFT, TOP, ROW = 11, 400, 230, 64, 32
STAGES = "paused before the check", "paused in or after the check"
TITLES = {
    "pause": "paused",
    "cut_off": "client cut off",
    "kill_one": "one server killed",
    "kill_all": "all servers killed",
    "clock": "clocks set forward",
}


def write(results):
    """Replaces what follows each comment `Written by bench/faults/run: …` of the page."""
    runs = {
        system: {
            fault: [
                json.loads(file.read_text())
                for file in results.glob(f"{system}-{fault}-[0-9]*.json")
            ]
            for fault in TITLES
        }
        for system in SYSTEMS
    }
    seeds = span(len(seeds) for faults in runs.values() for seeds in faults.values())
    parts = {
        "date": f"Measured on {date.today()}. Repetitions of each run: {seeds}.\n",
        "late writes": table(runs, late_writes),
        "lost updates": table(runs, lost_updates),
        "standstills": table(runs, standstills),
    }
    pattern = re.compile(r"(<!-- Written by bench/faults/run: (.+?)\. -->\n).*?(?=<!-- End)", re.S)
    PAGE.write_text(pattern.sub(lambda part: part[1] + parts[part[2]], PAGE.read_text()))
    PICTURE.write_text(picture(runs))
    with tarfile.open(HISTORIES, "w:xz") as archive:
        archive.add(results, "results")


def table(runs, cells):
    """A row for each system. `cells` gets its runs for each fault, and returns cells by title."""
    rows = [
        {"library": f"[{system.library}]({system.documentation})", "service": system.service.title}
        | cells(runs[name])
        for name, system in SYSTEMS.items()
    ]
    lines = [rows[0].keys(), ["---"] * len(rows[0]), *(row.values() for row in rows)]
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def late_writes(runs):
    counts = dict(zip(STAGES, stages(runs["pause"])))
    for fault, title in TITLES.items():
        if fault != "pause":
            counts[title] = total(runs[fault], "late"), total(runs[fault], "holders")
    return {
        title: f"{late} of {holders}" if holders else "–"
        for title, (late, holders) in counts.items()
    }


def lost_updates(runs):
    cells = {title: span(run["lost"] for run in runs[fault]) for fault, title in TITLES.items()}
    fenced = [run["fenced_lost"] for seeds in runs.values() for run in seeds if run["fenced_writes"]]
    return cells | {"any fault, with a fence": span(fenced) if fenced else "no fence"}


def standstills(runs):
    return {
        title: span((run["standstill"] for run in runs[fault]), digits=1)
        for fault, title in TITLES.items()
    }


def stages(runs):
    """The late writers and all holders that were paused, for each of the `STAGES`."""
    checked = total(runs, "checked_late"), total(runs, "checked")
    return (total(runs, "late") - checked[0], total(runs, "holders") - checked[1]), checked


def total(runs, name):
    return round(sum(run[name] for run in runs))


def span(numbers, digits=0):
    """The least and the greatest number, such as `3 to 5`."""
    ordered = [f"{number:.{digits}f}" for number in sorted(numbers)]
    return " to ".join(dict.fromkeys(ordered[:1] + ordered[-1:])) or "–"


def picture(runs):
    """For each system, the part of the paused holders that wrote too late."""
    height = TOP + ROW * len(SYSTEMS) + 34
    lines = [
        f'<svg width="720" height="{height}" viewBox="0 0 720 {height}" '
        'xmlns="http://www.w3.org/2000/svg" font-family="sans-serif" font-size="12">',
        f'<rect width="720" height="{height}" fill="#FFFFFF"/>',
        label(16, 22, "Paused holders that wrote after another client had got the lock", size=15),
        bar(LEFT, 36, 12, "#7BAFD4"),
        label(LEFT + 18, 46, STAGES[0]),
        bar(LEFT + 180, 36, 12, "#C0392B"),
        label(LEFT + 198, 46, STAGES[1]),
    ]
    for percent in range(0, 101, 25):
        x = LEFT + WIDTH * percent / 100
        lines.append(f'<path d="M{x} {TOP}V{height - 32}" stroke="#000000" opacity="0.2"/>')
        lines.append(label(x, height - 16, f"{percent} %", "middle"))
    measured = [name for name in SYSTEMS if runs[name]["pause"]]
    for row, name in enumerate(measured):
        service, library = SYSTEMS[name].service, SYSTEMS[name].library
        y = TOP + ROW * row + 4
        working, checked = (late / max(all, 1) for late, all in stages(runs[name]["pause"]))
        lines += [
            label(LEFT - 10, y + 15, f"{library} on {service.title}", "end"),
            bar(LEFT, y, WIDTH * working, "#7BAFD4"),
            bar(LEFT, y + BAR, WIDTH * checked, "#C0392B"),
        ]
    return "\n".join([*lines, "</svg>\n"])


def bar(x, y, width, colour):
    return f'<rect x="{x}" y="{y}" width="{max(width, 1):.0f}" height="{BAR}" fill="{colour}"/>'


def label(x, y, text, anchor="start", size=12):
    return f'<text x="{x:.0f}" y="{y}" text-anchor="{anchor}" font-size="{size}">{text}</text>'
