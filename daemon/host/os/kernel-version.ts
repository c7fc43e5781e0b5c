/** Returns true if a kernel release, such as `6.1.0-18-amd64`, has at least this version. */
export function isKernelAtLeast(kernel: string, major: number, minor: number): boolean {
  const match = /^(\d+)\.(\d+)/.exec(kernel);
  const found = Number(match?.[1] ?? 0);
  return found > major || (found === major && Number(match?.[2] ?? 0) >= minor);
}
