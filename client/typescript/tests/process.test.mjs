// How a client recognizes the live writer of a liveness file.

import assert from "node:assert/strict";
import fs from "node:fs";
import { it } from "node:test";

import { isWriterAlive, processLine } from "../dist/process.js";

it("sees the same start time from each time namespace", (test) => {
  const { readFileSync } = fs;
  let namespace;
  test.mock.method(fs, "readFileSync", (path, ...options) => {
    if (path === "/proc/self/timens_offsets") return `monotonic 5 0\nboottime  ${namespace.text}\n`;
    const text = readFileSync(path, ...options);
    const shift = (_, before, ticks) => before + (Number(ticks) + namespace.ticks);
    return path.endsWith("/stat") ? text.replace(/(\) (?:\S+ ){19})(\d+)/, shift) : text;
  });

  const namespaces = [
    { text: "0 0", ticks: 0 },
    { text: "1000 0", ticks: 100_000 },
    // The kernel rounds the sum of the start time and the offset.
    { text: "1000 19000000", ticks: 100_002 },
    { text: "-1 500000000", ticks: -50 },
  ];
  for (const writer of namespaces) {
    namespace = writer;
    const line = processLine();
    for (namespace of namespaces) assert.ok(isWriterAlive(line), `${line} ${namespace.text}`);
    namespace = { ...writer, ticks: writer.ticks + 2 };
    assert.ok(!isWriterAlive(line));
  }
});
