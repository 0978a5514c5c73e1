/** Accepts secrets, certificates and settings in the form in which people save or paste them. */

/** Removes the whitespace and byte order marks around the text and around each of its lines. */
export function clean(text: string | Buffer): string {
  // `trim` counts a byte order mark as whitespace.
  const lines = text.toString().trim().split("\n");
  return lines.map((line) => line.trim()).join("\n");
}

/** Returns the cleaned value of an environment variable, or `undefined` if it is empty. */
export function variable(name: string): string | undefined {
  return clean(process.env[name] ?? "") || undefined;
}
