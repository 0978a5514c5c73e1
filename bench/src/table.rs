//! The results as Markdown.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use clap::ValueEnum;

use crate::distance::REGIONS;
use crate::machine::Floor;
use crate::results::{Metric, Results, Summary, thousands};
use crate::systems::System;
use crate::workload::Workload;

type Row = (&'static str, Workload, Metric);

/// The rows of the main table. `{floor}` is what a round trip and a sync allow.
#[rustfmt::skip]
const ROWS: [Row; 16] = {
    use {Metric::*, Workload::*};
    [
        ("1 client: median acquire, ms", Clients1, Latency),
        ("64 clients at the leader: operations/s", Clients64, Throughput),
        ("64 clients at all nodes: operations/s", Spread64, Throughput),
        ("256 clients at the leader: operations/s", Clients256, Throughput),
        ("256 clients at all nodes: operations/s", Spread256, Throughput),
        ("256 tasks with one client: operations/s", SharedClient, Throughput),
        ("64 clients: server CPU, s per 1,000 operations", Clients64, ServerCpu),
        ("1 client: server CPU, s per 1,000 operations", Clients1, ServerCpu),
        ("16 clients want one lock: grants/s", HotLock, Grants),
        ("64 clients: linearizable reads/s", Reads, Throughput),
        ("Zones, 100 acquires/s: median, ms (floor: {floor})", ZonesPaced, Latency),
        ("Zones, 256 clients: operations/s (floor: {floor})", Zones256, Throughput),
        ("Regions, 100 acquires/s: median, ms (floor: {floor})", RegionsPaced, Latency),
        ("Regions, 256 clients: operations/s (floor: {floor})", Regions256, Throughput),
        ("{leases} held leases: memory of a node, MiB", Leases, Memory),
        ("Leader killed: time without a grant, ms", Failover, Gap),
    ]
};

/// The rows that the README has: the first one for each of these.
const HEADLINES: [Workload; 5] = {
    use Workload::*;
    [Clients1, Spread256, SharedClient, HotLock, Failover]
};

/// The README has its table between these lines.
const MARKERS: [&str; 2] = [
    "<!-- Written by bench/run. -->\n",
    "<!-- End of the table. -->\n",
];

/// The page with all results.
pub(crate) fn page(results: &Results) -> String {
    let mut systems: Vec<System> = results.versions.keys().copied().collect();
    systems.retain(|system| system.is_main());

    let floor = |figure: fn(&Floor) -> f64| Summary::of(results.floor.iter().map(figure).collect());
    let sync = floor(|floor: &Floor| floor.sync_us).map_or(0.0, |sync| sync.median);
    let trip = floor(|floor: &Floor| floor.round_trip_us).map_or(0.0, |trip| trip.median);

    let versions = results.versions.iter();
    let versions = versions.map(|(system, version)| (system.name(), version));
    let machine = results
        .machine
        .iter()
        .map(|(name, value)| (name.as_str(), value));
    let setup = machine
        .chain(versions)
        .map(|(name, value)| format!("- {name}: {value}\n"));

    format!(
        "# Results\n\n\
         `bench/run` wrote this page on {date}. [How it measures](../README.md)\n\n\
         The figures are medians of all rounds, with their range. lockring and etcd had TLS and \
         authentication, and the others had neither. Three nodes of each system ran on one machine \
         with their clients, and synced every change to disk. An acquire and a release are two \
         operations. The last column says how many times better lockring is than etcd.\n\n\
         {main}\n\
         The row for one lock rests on a delay of up to 100 ms in etcd's lock service. After a \
         kill, etcd waits for its election timeout, 1 s by default, while lockring notices the \
         refused connections. If a leader falls silent, both wait for their timeouts. \
         One Redis is a single server, so nothing takes over if it fails.\n\n\
         The empty handler is an HTTP server that does nothing. It shows what HTTP alone costs. \
         A grant that is on the disks of a majority needs at least a sync and two round trips: \
         between client and leader, and between leader and follower. On this machine, a sync \
         takes {sync:.0} µs, and two loopback round trips take {trips:.0} µs.\n\n\
         ![Latency](latency.svg)\n![Throughput](throughput.svg)\n![CPU](cpu.svg)\n\
         ![Failover](failover.svg)\n\n\
         ## All workloads\n\n\
         {all}\n\
         ## Machine and versions\n\n{setup}",
        date = results.date,
        main = main_table(results, &systems, ROWS),
        trips = 2.0 * trip,
        all = all_workloads(results),
        setup = setup.collect::<String>(),
    )
}

/// Replaces the table in the README.
pub(crate) fn update_readme(results: &Results, path: &Path) -> Result<()> {
    let why = || format!("cannot update the table in {}", path.display());
    let text = fs::read_to_string(path).with_context(why)?;
    let [start, end] = MARKERS;
    let (before, rest) = text.split_once(start).with_context(why)?;
    let (_, after) = rest.split_once(end).with_context(why)?;
    let rows = HEADLINES.map(|workload| ROWS.into_iter().find(|row| row.1 == workload));
    let systems = [System::Lockring, System::Etcd, System::Redis];
    let table = main_table(results, &systems, rows.into_iter().flatten());
    fs::write(path, format!("{before}{start}{table}{end}{after}")).with_context(why)
}

fn main_table(
    results: &Results,
    systems: &[System],
    rows: impl IntoIterator<Item = Row>,
) -> String {
    let mut header = vec![String::new()];
    header.extend(systems.iter().map(|system| system.name().to_owned()));
    header.push("lockring : etcd".to_owned());
    let rows = rows.into_iter().map(|(title, workload, metric)| {
        let median = |system| Some(results.summary(system, workload, metric)?.median);
        let title = title.replace("{leases}", &thousands(results.leases as f64));
        let mut row = vec![title.replace("{floor}", &cell(floor(results, workload, metric)))];
        let values = systems
            .iter()
            .map(|system| with_range(results, *system, workload, metric));
        row.extend(values.map(cell));
        let ratio = times_as_good(metric, median(System::Lockring), median(System::Etcd));
        // The ratio of two failovers would only reflect the default timeout of etcd.
        let ratio = ratio.filter(|_| metric != Metric::Gap);
        row.push(cell(ratio.map(|ratio| format!("{ratio:.1}×"))));
        row
    });
    markdown(&header, rows)
}

/// The figure of a system that needs only a round trip between nodes and a sync for an operation.
fn floor(results: &Results, workload: Workload, metric: Metric) -> Option<String> {
    let us = |floor: &Floor| match workload.round_trip() {
        REGIONS => floor.regions_us + floor.sync_us,
        _ => floor.zones_us + floor.sync_us,
    };
    let us = Summary::of(results.floor.iter().map(us).collect())?.median;
    Some(metric.format(match metric {
        Metric::Throughput => workload.clients() as f64 * 1e6 / us,
        _ => us / 1e3,
    }))
}

/// How many times as good the first value is.
fn times_as_good(metric: Metric, one: Option<f64>, other: Option<f64>) -> Option<f64> {
    if metric.is_better_if_higher() {
        Some(one? / other?)
    } else {
        Some(other? / one?)
    }
}

fn all_workloads(results: &Results) -> String {
    let columns = [
        ("operations/s", Metric::Throughput),
        ("median, ms", Metric::Latency),
        ("99 %, ms", Metric::Latency99),
        ("server CPU, s per 1,000 operations", Metric::ServerCpu),
        ("client CPU, s per 1,000 operations", Metric::ClientCpu),
    ];
    let mut header = vec!["workload".to_owned(), "system".to_owned()];
    header.extend(columns.map(|(title, _)| title.to_owned()));
    let mut rows = Vec::new();
    for workload in Workload::value_variants() {
        for system in results.versions.keys() {
            let summary = |metric| with_range(results, *system, *workload, metric);
            let cells: Option<Vec<String>> =
                columns.iter().map(|column| summary(column.1)).collect();
            if let Some(cells) = cells {
                let mut row = vec![workload.name(), system.name().to_owned()];
                row.extend(cells);
                rows.push(row);
            }
        }
    }
    markdown(&header, rows.into_iter())
}

/// The median, with the lowest and the highest value if they differ.
fn with_range(
    results: &Results,
    system: System,
    workload: Workload,
    metric: Metric,
) -> Option<String> {
    let Summary { median, min, max } = results.summary(system, workload, metric)?;
    let median = metric.format(median);
    let min = metric.format(min);
    let max = metric.format(max);
    Some(if min == max {
        median
    } else {
        format!("{median} ({min}–{max})")
    })
}

fn cell(value: Option<String>) -> String {
    value.unwrap_or_else(|| "–".to_owned())
}

fn markdown(header: &[String], rows: impl Iterator<Item = Vec<String>>) -> String {
    let line = |cells: &[String]| format!("| {} |\n", cells.join(" | "));
    let separator = "|---".repeat(header.len()) + "|\n";
    line(header) + &separator + &rows.map(|row| line(&row)).collect::<String>()
}
