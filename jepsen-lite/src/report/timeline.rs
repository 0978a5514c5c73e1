//! The timeline of a run as an SVG chart: faults, the leader that each node sees, and leases. After
//! a violation, it shows only the time around the counterexample.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write;
use std::ops::Range;

use serde::Deserialize;

use super::text;
use crate::checker::lifetimes::{Lifetime, lifetimes};
use crate::clock::MS;
use crate::history::{Event, History, LOGGED};
use crate::nemesis::Fault;

/// The width of the chart, and of the column for the names of its rows.
const WIDTH: f64 = 1_160.0;
const LEFT: f64 = 170.0;
const ROW: f64 = 18.0;
/// A bar is omitted if it ends less than this after the start of the last one of its class.
/// Otherwise, the report of a long run would be too large for a browser.
const STEP_MIN: f64 = 1.0;

/// The CSS classes of bars, and what they mean.
const LEGEND: [(&str, &str); 12] = [
    ("fault", "fault"),
    ("weak", "fault without an effect"),
    ("l1", "node 1 leads"),
    ("l2", "node 2 leads"),
    ("l3", "node 3 leads"),
    ("l4", "node 4 leads"),
    ("l5", "node 5 or a higher one leads"),
    ("lease", "lease"),
    ("lost", "lease that expired"),
    ("enter", "lockring.enter"),
    ("write", "write"),
    ("violation", "violation"),
];

#[derive(Clone, Deserialize)]
pub(crate) struct Bar {
    /// The name of its row.
    row: String,
    pub(crate) from: u64,
    until: u64,
    /// The CSS class. With `none`, the bar is not drawn.
    pub(crate) class: String,
    /// Shown while the mouse is over the bar.
    pub(crate) about: String,
}

pub(super) fn render(history: &History, faults: &[Fault], counterexample: &[Event]) -> String {
    let end = history.events().last().map_or(1, |event| event.t);
    // Ignore events from the service's own log: it was read after the run.
    let observed = counterexample.iter().filter(|event| event.f != LOGGED);
    let times: Vec<u64> = observed.map(|event| event.t).collect();
    let shown = match (times.iter().min(), times.iter().max()) {
        (Some(first), Some(last)) => {
            let margin = ((last - first) / 4).max(1_000 * MS);
            first.saturating_sub(margin)..last + margin
        }
        _ => 0..end,
    };
    draw(faults, &[&leaders(history, end), &leases(history)], shown)
}

fn leaders(history: &History, end: u64) -> Vec<Bar> {
    let mut bars: Vec<Bar> = Vec::new();
    for event in history.observed("leader") {
        let value = event.value.clone().unwrap_or_default();
        let row = format!("leader at node {}", value["node"]);
        if let Some(before) = bars.iter_mut().rfind(|bar| bar.row == row) {
            before.until = event.t;
        }
        let leader = value["leader"].as_u64();
        bars.push(Bar {
            row,
            from: event.t,
            until: end,
            class: leader.map_or("none".to_owned(), |id| format!("l{}", id.min(5))),
            about: format!("leader {} in term {}", value["leader"], value["term"]),
        });
    }
    bars
}

/// The times in which each client may have assumed that it held a lock.
fn leases(history: &History) -> Vec<Bar> {
    let calls = history.calls();
    let lifetimes = lifetimes(history);
    let releases = calls.iter().filter(|call| call.f == "release");
    let releases = releases.map(|call| ((call.session(), call.fence), call.start));
    let released: HashMap<_, u64> = releases.collect();
    let grants = calls.iter().filter(|it| it.f == "acquire" && it.is_ok());
    let bars = grants.map(|call| {
        let released = released.get(&(call.session(), call.fence)).copied();
        let alive_until = lifetimes.get(call.session()).map(Lifetime::until);
        Bar {
            row: call.key().to_owned(),
            from: call.stop,
            until: released.or(alive_until).unwrap_or(0).max(call.stop),
            class: "lease".to_owned(),
            about: format!("fence {} of {}", call.fence.unwrap_or(0), call.session()),
        }
    });
    bars.collect()
}

fn fault_bar(fault: &Fault) -> Bar {
    let (class, about) = match &fault.what {
        Ok(what) => ("fault", what),
        Err(why) => ("weak", why),
    };
    Bar {
        row: format!("fault: {}", fault.kind),
        from: fault.from,
        until: fault.until,
        class: class.to_owned(),
        about: about.clone(),
    }
}

/// Draws the faults and the groups of bars within a period, and a legend. The rows of each group
/// are sorted by name. The bars of a row must be in the order of their starts.
pub(crate) fn draw(
    faults: &[Fault],
    groups: &[&[Bar]],
    Range { start, end }: Range<u64>,
) -> String {
    let faults: Vec<Bar> = faults.iter().map(fault_bar).collect();
    let mut rows: BTreeMap<(usize, &str), Vec<&Bar>> = BTreeMap::new();
    for (group, bars) in [&faults[..]].iter().chain(groups).enumerate() {
        for bar in bars.iter().filter(|it| it.from <= end && it.until >= start) {
            rows.entry((group, &bar.row)).or_default().push(bar);
        }
    }
    let x = |t: u64| {
        let part = (t.clamp(start, end) - start) as f64 / (end - start).max(1) as f64;
        LEFT + part * (WIDTH - LEFT)
    };
    let height = rows.len() as f64 * ROW;
    let mut out = format!(
        "<svg viewBox=\"0 0 {WIDTH} {0:.0}\" width={WIDTH} height={0:.0} role=img \
         aria-label=Timeline>",
        height + ROW
    );
    // Writing to a `String` cannot fail.
    for (nth, ((_, row), bars)) in rows.iter().enumerate() {
        let y = nth as f64 * ROW;
        let _ = write!(out, "<text x=0 y={:.1}>{}</text>", y + 13.0, text(row));
        let mut last = (0.0, "");
        for bar in bars {
            let from = x(bar.from);
            let until = x(bar.until);
            let class = &*bar.class;
            if until < last.0 + STEP_MIN && class == last.1 {
                continue;
            }
            last = (from, class);
            let about = text(&bar.about);
            let ms = (bar.until - bar.from) / MS;
            let _ = write!(
                out,
                "<rect class={class} x={from:.1} y={:.1} width={:.1} height=14>\
                 <title>{about}, {ms} ms</title></rect>",
                y + 2.0,
                (until - from).max(1.0),
            );
        }
    }
    for nth in 0..10 {
        let at = start + (end - start) * nth / 10;
        let x = x(at);
        let seconds = at as f64 / 1e9;
        let _ = write!(
            out,
            "<line x1={x:.1} y1=0 x2={x:.1} y2={height:.1} /><text x={x:.1} y={:.1}>{seconds:.2} s\
             </text>",
            height + 13.0
        );
    }
    out += "</svg><p class=legend>";
    for (class, meaning) in LEGEND {
        if rows.values().flatten().any(|bar| bar.class == class) {
            let sample = format!("<rect class={class} width=14 height=14 />");
            let _ = write!(
                out,
                "<span><svg width=14 height=14>{sample}</svg>{meaning}</span>"
            );
        }
    }
    out + "</p>"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Kind;

    #[test]
    fn leases_within_a_pixel_are_shown_once() {
        let call = |answered: u64, fence: u64| {
            let sent = Event {
                t: answered - 1,
                process: fence.cast_signed(),
                kind: Kind::Invoke,
                f: "acquire".to_owned(),
                key: Some("a".to_owned()),
                session: Some(fence.to_string()),
                ..Event::default()
            };
            let granted = Event {
                t: answered,
                kind: Kind::Ok,
                ..sent.clone()
            };
            [sent, granted]
        };
        let calls = (1..=1_000).map(|fence| call(2 * fence, fence));
        let history = History::new(calls.chain([call(10_000_000, 1_001)]).flatten().collect());
        let chart = render(&history, &[], &[]);
        assert_eq!(chart.matches("class=lease x=").count(), 2);
    }
}
