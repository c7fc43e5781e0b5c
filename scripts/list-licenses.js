// Prints a paragraph in Debian's machine-readable copyright format for each npm package that dmiod
// ships. debian/rules appends the output to the package's copyright file. The list of packages comes
// from the bundler, so a new dependency needs no change here. Each argument names a further list, such
// as that of the CSI driver.
import { readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { readPackageLists, ROOT } from './system/files.js';

/** Debian policy (section 12.5) requires a reference instead of the text of this license. */
const APACHE_REFERENCE = 'The full text is in /usr/share/common-licenses/Apache-2.0.';

/** Matches a license file in any directory, because a package may include third-party code. */
const LICENSE_FILE = /(^|\/)(licen[cs]e|copying|notice)(-\w+)?(\.md|\.txt)?$/i;

const { bundled, external, fonts } = readPackageLists();
const further = process.argv.slice(2).flatMap((file) => readPackageLists(file).bundled);
for (const dir of [...new Set([...bundled, ...external, ...further])].sort()) printPackage(dir);
// The license of an npm package does not apply to its fonts. In this format, the last paragraph that
// matches a file takes precedence.
if (fonts.length > 0) {
  const text = readFileSync(join(ROOT, 'cli/page/fonts-license.txt'), 'utf8');
  printParagraph({
    Files: fonts.toSorted().join('\n'),
    Copyright: findNotices(text) ?? 'The authors of the fonts',
    License: `OFL-1.1\n${text}`,
  });
}

/**
 * Prints the paragraph for the npm package in `dir`.
 * @throws Error if the package does not declare a license.
 */
function printPackage(dir) {
  const manifest = JSON.parse(readFileSync(join(ROOT, dir, 'package.json'), 'utf8'));
  const { name, version, license, author } = manifest;
  if (typeof license !== 'string') {
    throw new Error(`cannot ship ${name}: ${dir}/package.json does not declare a license`);
  }
  const text = readdirSync(join(ROOT, dir), { recursive: true })
    .filter((file) => LICENSE_FILE.test(file) && !file.includes('node_modules/'))
    .map((file) => readFileSync(join(ROOT, dir, file), 'utf8').trim())
    .join('\n\n');
  const terms =
    license === 'Apache-2.0'
      ? APACHE_REFERENCE
      : text || 'The npm package declares this license, but does not include its text.';
  printParagraph({
    Files: `${dir}/*`,
    Comment: `${name} ${version}`,
    Copyright: findNotices(text) ?? author?.name ?? author ?? `The authors of ${name}`,
    License: `${license}\n${terms}`,
  });
}

/** Returns the years and holders of the copyright notices in a license text, one notice per line. */
function findNotices(text) {
  return text.match(/(?<=^\s*copyright\s+)(?:\(c\)|©|\d{4}).*/gim)?.join('\n');
}

/** Prints an empty line and the fields. Continuation lines are indented, and "." marks an empty one. */
function printParagraph(fields) {
  console.log();
  for (const [name, value] of Object.entries(fields)) {
    const lines = value.trim().split('\n');
    console.log(`${name}: ${lines.map((line) => line.trimEnd() || '.').join('\n ')}`);
  }
}
