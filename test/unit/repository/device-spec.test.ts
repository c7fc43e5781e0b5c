// Enforces two rules for daemon/ and cli/:
//
// - Only the parser and the printer handle the text of a device-mapper table. All other code works
//   on a `DeviceSpec`, and text is parsed only where it enters the daemon.
// - Only the metadata implementations and their construction know which metadata mode (native,
//   external, disk or core) a mirror has. All other code asks `getCapabilities`.
import ts from 'typescript';

import { readSourceFiles, type SourceFile } from '../../support/repository/sources.ts';

interface Rule {
  readonly name: string;
  /** The paths, or the prefixes of the paths, that are exempt from the rule. */
  readonly allowedIn: readonly string[];
  readonly isViolation: (node: ts.Node) => boolean;
}

const isImportOf = (node: ts.Node, names: RegExp): boolean =>
  ts.isImportSpecifier(node) && names.test((node.propertyName ?? node.name).text);

const isLiteral = (node: ts.Node, text: RegExp): boolean =>
  (ts.isStringLiteralLike(node) || ts.isRegularExpressionLiteral(node)) && text.test(node.text);

const RULES: readonly Rule[] = [
  {
    name: 'handles table syntax',
    // The mirror target implements the `table` and `status` methods that core/dm requires.
    allowedIn: [
      'daemon/table/parse.ts',
      'daemon/table/print.ts',
      'daemon/runtime/mirror-target.ts',
    ],
    isViolation: (node) =>
      isImportOf(node, /^(splitWords|escapeWord|(parse|format)(Table|MirrorArgs))$/) ||
      (ts.isRegularExpressionLiteral(node) && / (mirror|linear) |nosync/.test(node.text)) ||
      (ts.isTemplateExpression(node) && /^`0 \$\{\w+\} (mirror|linear) /.test(node.getText())),
  },
  {
    name: 'parses a table away from the edge',
    allowedIn: [
      'daemon/config/load.ts',
      'daemon/config/schema.ts',
      'daemon/state/device-record.ts',
    ],
    isViolation: (node) => isImportOf(node, /^parseDeviceSpec$/),
  },
  {
    name: 'depends on the metadata mode',
    // The schema of the config file validates the keys from which the mode is constructed.
    allowedIn: ['daemon/table/', 'daemon/devices/metadata/', 'daemon/config/schema.ts'],
    isViolation: (node) =>
      isLiteral(node, /^(native|external|disk|core)$/) ||
      (ts.isPropertyAccessExpression(node) && /metadata\w*\??\.mode$/i.test(node.getText())) ||
      (ts.isBinaryExpression(node) &&
        /^[\w.?]+ [!=]== (NATIVE|CORE)_METADATA$/.test(node.getText())),
  },
];

function findViolations({ path, text }: SourceFile): readonly string[] {
  const rules = RULES.filter(({ allowedIn }) => !allowedIn.some((item) => path.startsWith(item)));
  const violations: string[] = [];
  const visit = (node: ts.Node): void => {
    for (const { name, isViolation } of rules)
      if (isViolation(node)) violations.push(`${path} ${name}: ${node.getText()}`);
    ts.forEachChild(node, visit);
  };
  visit(ts.createSourceFile(path, text, ts.ScriptTarget.Latest, true));
  return violations;
}

describe('the rules for table text and metadata modes', () => {
  it('hold in every file', () => {
    const all = [...readSourceFiles('.ts'), ...readSourceFiles('.tsx')];
    const sources = all.filter(({ path }) => /^(daemon|cli)\//.test(path));
    expect(sources.length).toBeGreaterThan(0);
    expect(sources.flatMap(findViolations)).toEqual([]);
  });

  // A broken checker would also pass the test above, so each row is code that must be rejected.
  it.each([
    "import { splitWords } from '../../core/dm/args.ts';",
    "import { parseDeviceSpec as parse } from '../table/parse.ts';",
    'const isMirror = / mirror /.test(table);',
    'const line = `0 ${sectors} linear ${path} 0`;',
    "if (mode === 'native') stop();",
    'const kind = spec.metadata?.mode;',
    'if (spec.metadata === CORE_METADATA) stop();',
  ])('reject %s', (text) => {
    expect(findViolations({ path: 'daemon/devices/a.ts', text })).toHaveLength(1);
  });
});
