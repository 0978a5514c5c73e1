"""Writes the tables and the picture of the results into README.md, and packs their histories."""

import json
import re
import tarfile
from datetime import date
from pathlib import Path
from statistics import median

from systems import SYSTEMS
from trial import FAULTS

PAGE = Path(__file__).with_name("README.md")
PICTURE = Path(__file__).with_name("late-writes.svg")
HISTORIES = Path(__file__).with_name("histories.tar.xz")
BAR, WIDTH, LEFT, TOP, ROW = 11, 400, 230, 64, 32


def write(results):
    """Combines the results of all seeds."""
    combined = {
        (system, fault): combine(results.glob(f"{system}-{fault}-[0-9]*.json"))
        for system in SYSTEMS
        for fault in FAULTS
    }
    seeds = sorted({numbers["seeds"] for numbers in combined.values() if numbers})
    text = f"Measured on {date.today()}. Repetitions of each run: {seeds[0]}"
    text += f" to {seeds[-1]}.\n\n" if len(seeds) > 1 else ".\n\n"
    text += paused(combined) + "\n![Late writes](late-writes.svg)\n\n" + others(combined)
    page = PAGE.read_text()
    start, end = "<!-- Written by bench/faults/run. -->\n", "<!-- End of the results. -->"
    pattern = re.compile(f"{re.escape(start)}.*{re.escape(end)}", re.DOTALL)
    PAGE.write_text(pattern.sub(lambda _: start + text + end, page))
    PICTURE.write_text(picture(combined))
    with tarfile.open(HISTORIES, "w:xz") as archive:
        archive.add(results, "results")


def combine(files):
    seeds = [json.loads(file.read_text()) for file in files]
    if not seeds:
        return None
    numbers = {name: sum(seed[name] for seed in seeds) for name in seeds[0]}
    numbers["standstill"] = max(seed["standstill"] for seed in seeds)
    numbers["grants_a_minute"] = median(seed["grants_a_minute"] for seed in seeds)
    numbers["seeds"] = len(seeds)
    return numbers


def paused(combined):
    text = (
        "| service | library | late, paused during the work | late, paused after the check "
        "| updates lost | with a fence | longest standstill | grants a minute |\n"
        f"{'|---' * 8}|\n"
    )
    for name, system in SYSTEMS.items():
        cells = [system.service.title, f"[{system.library}]({system.documentation})"]
        if not (numbers := combined[name, "pause"]):
            text += f"| {' | '.join(cells + ['not measured'] * 6)} |\n"
            continue
        working, checked = stages(numbers)
        cells += [
            "{:.0f} of {:.0f}".format(*working),
            "{:.0f} of {:.0f}".format(*checked),
            f"{numbers['lost']:.0f}",
            f"{numbers['fenced_lost']:.0f}" if numbers["fenced_writes"] else "no fence",
            f"{numbers['standstill']:.1f} s",
            f"{numbers['grants_a_minute']:,.0f}",
        ]
        text += f"| {' | '.join(cells)} |\n"
    return text


def stages(numbers):
    """The late writers and all holders that were paused during the work, and after the check."""
    checked = numbers["checked_late"], numbers["checked"]
    return (numbers["late"] - checked[0], numbers["holders"] - checked[1]), checked


def others(combined):
    faults = [fault for fault in FAULTS if fault != "pause"]
    titles = {
        "cut_off": "client cut off",
        "kill_one": "one server killed",
        "kill_all": "all servers killed",
        "clock": "clocks set forward",
    }
    text = f"| service | library | {' | '.join(titles[fault] for fault in faults)} |\n"
    text += "|---|---|" + "---|" * len(faults) + "\n"
    for name, system in SYSTEMS.items():
        cells = []
        for fault in faults:
            if not (numbers := combined[name, fault]):
                cells.append("not measured")
                continue
            lost = f"{numbers['lost']:.0f}"
            if numbers["lost"] and numbers["fenced_writes"]:
                lost += f" (with a fence {numbers['fenced_lost']:.0f})"
            cells.append(f"{lost}, {numbers['standstill']:.1f} s")
        text += f"| {system.service.title} | {system.library} | {' | '.join(cells)} |\n"
    return text


def picture(combined):
    """For each system, the part of the paused holders that wrote too late."""
    height = TOP + ROW * len(SYSTEMS) + 34
    lines = [
        f'<svg width="720" height="{height}" viewBox="0 0 720 {height}" '
        'xmlns="http://www.w3.org/2000/svg" font-family="sans-serif" font-size="12">',
        f'<rect width="720" height="{height}" fill="#FFFFFF"/>',
        label(16, 22, "Paused holders that wrote after another client had got the lock", size=15),
        bar(LEFT, 36, 12, "#7BAFD4"),
        label(LEFT + 18, 46, "paused during the work"),
        bar(LEFT + 180, 36, 12, "#C0392B"),
        label(LEFT + 198, 46, "paused after the check"),
    ]
    for percent in range(0, 101, 25):
        x = LEFT + WIDTH * percent / 100
        lines.append(f'<path d="M{x} {TOP}V{height - 32}" stroke="#000000" opacity="0.2"/>')
        lines.append(label(x, height - 16, f"{percent} %", "middle"))
    measured = [name for name in SYSTEMS if combined[name, "pause"]]
    for row, name in enumerate(measured):
        service, library = SYSTEMS[name].service, SYSTEMS[name].library
        y = TOP + ROW * row + 4
        working, checked = (late / max(all, 1) for late, all in stages(combined[name, "pause"]))
        lines += [
            label(LEFT - 10, y + 15, f"{service.title}, {library}", "end"),
            bar(LEFT, y, WIDTH * working, "#7BAFD4"),
            bar(LEFT, y + BAR, WIDTH * checked, "#C0392B"),
        ]
    return "\n".join([*lines, "</svg>\n"])


def bar(x, y, width, colour):
    return f'<rect x="{x}" y="{y}" width="{max(width, 1):.0f}" height="{BAR}" fill="{colour}"/>'


def label(x, y, text, anchor="start", size=12):
    return f'<text x="{x:.0f}" y="{y}" text-anchor="{anchor}" font-size="{size}">{text}</text>'
