// Lists the keys and values of the JSON formats, one per line. They are taken from the types of the
// product, because no run of a daemon produces every optional key and every code.
import { basename, join } from 'node:path';
import ts from 'typescript';

import { readSourceFiles } from '../repository/sources.ts';
import { ROOT } from '../root.ts';

/** The declarations of the stored and transmitted formats, by file. A zod schema stands for its input. */
const DECLARATIONS: Readonly<Record<string, Readonly<Record<string, string>>>> = {
  'core/control/reply.ts': { ReplyError: 'dmio error' },
  'daemon/nbd/attach/attach-state.ts': { attachStateSchema: 'state attached' },
  'daemon/devices/peers/messages.ts': {
    envelopeSchema: 'peer request',
    errorSchema: 'peer refusal',
    ANSWERS: 'peer answer',
  },
  'daemon/state/device-record.ts': { deviceRecordSchema: 'state device' },
  'daemon/state/owner-files.ts': { ownerSchema: 'state owner' },
  'daemon/state/client-file.ts': { fileSchema: 'state clients' },
  'cli/local/transfer/manifest.ts': { manifestSchema: 'backup manifest' },
  'kubernetes/api/resources.ts': {
    API_VERSION: 'kubernetes version',
    volumeSchema: 'kubernetes volume',
    nodeSchema: 'kubernetes node',
    legLabelSchema: 'kubernetes label',
  },
};

/** These large types appear in many formats, and are listed only once. */
const SHARED_TYPES = new Set(['DeviceStatus', 'LegStatus', 'CheckpointInfo']);

/** Returns sorted lines such as `dmio wait.state: "in-sync"`. A question mark follows an optional key. */
export function listShapes(): string[] {
  const commands = readSourceFiles('.ts')
    .map(({ path }) => path)
    .filter((path) => path.startsWith('cli/commands/'));
  const files = [...commands, ...Object.keys(DECLARATIONS)];
  const program = ts.createProgram(
    files.map((file) => join(ROOT, file)),
    {
      strict: true,
      module: ts.ModuleKind.NodeNext,
      lib: ['lib.es2025.d.ts'],
      types: [],
    },
  );
  const checker = program.getTypeChecker();
  const lines = new Set<string>();
  for (const file of files) {
    const visit = (node: ts.Node): void => {
      const name = ts.getNameOfDeclaration(node as ts.Declaration);
      const format =
        name !== node && name !== undefined ? DECLARATIONS[file]?.[name.getText()] : undefined;
      if (name !== undefined && typeof format === 'string')
        addLines(checker, format, checker.getTypeAtLocation(name), lines);
      if (ts.isCallExpression(node)) addOutput(checker, node, basename(file, '.ts'), lines);
      node.forEachChild(visit);
    };
    program.getSourceFile(join(ROOT, file))?.forEachChild(visit);
  }
  return [...lines].sort();
}

/** Adds the lines for a call that prints a command's result. */
function addOutput(
  checker: ts.TypeChecker,
  call: ts.CallExpression,
  command: string,
  lines: Set<string>,
): void {
  const [first = call, second = call] = call.arguments;
  const callee = call.expression.getText();
  if (callee === 'defineSimpleCommand') {
    const format = checker.getContextualType(second)?.getProperty('format');
    const report = format && checker.getTypeOfSymbol(format).getCallSignatures()[0]?.parameters[0];
    const path = `dmio ${first.getText().slice(1, -1)}`;
    if (report !== undefined) addLines(checker, path, checker.getTypeOfSymbol(report), lines);
  } else if (callee === 'context.print' && !call.getText().includes('spec.format'))
    addLines(checker, `dmio ${command}`, checker.getTypeAtLocation(first), lines);
}

function addLines(checker: ts.TypeChecker, path: string, type: ts.Type, lines: Set<string>): void {
  const add = (suffix: string, inner: ts.Type): void =>
    addLines(checker, path + suffix, inner, lines);
  const name = type.getSymbol()?.name ?? '';
  const input = type.getProperty('_input');
  if (path.endsWith('.previous?') && path.includes('cause')) lines.add(`${path}: another cause`);
  else if (input !== undefined) add('', checker.getTypeOfSymbol(input));
  else if (SHARED_TYPES.has(name) && path !== name) {
    if (lines.has(`${path}: ${name}`)) return;
    lines.add(`${path}: ${name}`);
    addLines(checker, name, type, lines);
  } else if (type.isUnion()) for (const member of type.types) add('', member);
  else if ((type.flags & ts.TypeFlags.StructuredType) === 0) {
    const text = checker.typeToString(type).replace(/^(true|false)$/, 'boolean');
    if (text !== 'undefined' && text !== 'never') lines.add(`${path}: ${text}`);
  } else {
    for (const index of checker.getIndexInfosOfType(type)) add('[]', index.type);
    for (const key of checker.isArrayLikeType(type) ? [] : type.getProperties()) {
      const mark = (key.flags & ts.SymbolFlags.Optional) === 0 ? '' : '?';
      add(`.${key.name}${mark}`, checker.getTypeOfSymbol(key));
    }
  }
}
