/** Prints a step of the run at once, with a time that matches those in the driver's logs. */
export function trace(text: string): void {
  process.stderr.write(`${new Date().toISOString()} ${text}\n`);
}

/** A violation that no fault explains, so that repeating the step would only hide it. */
export class Violation extends Error {}
