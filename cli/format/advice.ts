/*
 * Advice that both `dmio` and the Cockpit page present. A sentence that only offers a command also
 * carries a typed remedy, so that the page can show a button in its place. A command that needs the
 * administrator's judgment, such as one with `--force`, stays plain text.
 */

export type Remedy =
  | { readonly kind: 're-add' | 'replace'; readonly leg: string }
  | { readonly kind: 'add-leg' | 'resume' | 'resume-resync' | 'repair' | 'wait' };

/** One or more sentences, with their punctuation. */
export type Advice = readonly (string | { readonly text: string; readonly remedy: Remedy })[];

/** Returns the complete text of the advice, including the commands. */
export function formatAdvice(advice: Advice): string {
  return advice.map((part) => (typeof part === 'string' ? part : part.text)).join(' ');
}
