// Compares the hand-written csi.proto with the official descriptor that is compiled into the kubelet.
import { readFileSync } from 'node:fs';
import { inflateRawSync } from 'node:zlib';
import { loadFileDescriptorSetFromBuffer } from '@grpc/proto-loader';
import type { PackageDefinition, ServiceDefinition } from '@grpc/proto-loader';

import { loadServices } from '../../../kubernetes/csi/server.ts';
import { ensureTool } from '../support/tools.ts';

interface Descriptor {
  readonly name: string;
  readonly field?: { name: string; number: number; label: string; type: string }[];
  readonly value?: { name: string; number: number }[];
}

const HEADER = Buffer.from('csi.proto\x12\x06csi.v1');
const TRAILER = Buffer.from('b\x06proto3');

/** Returns a FileDescriptorProto that a Go program embeds, either plainly or compressed with gzip. */
function findDescriptor(binary: Buffer, header: Buffer): Buffer {
  const plain = binary.indexOf(header);
  if (plain >= 0) {
    const end = binary.indexOf(TRAILER, plain) + TRAILER.length;
    return binary.subarray(binary.lastIndexOf('\n', plain - 2), end);
  }
  for (let at = 0; (at = binary.indexOf('1f8b0800', at + 1, 'hex')) > 0;) {
    try {
      const data = inflateRawSync(binary.subarray(at + 10, at + 200_000));
      if (data.includes(header)) return data;
    } catch {
      // These bytes only look like the start of a gzip stream.
    }
  }
  throw new Error(`the kubelet has no descriptor with ${header.toString()}`);
}

function loadOfficial(): PackageDefinition {
  const binary = readFileSync(ensureTool('kubelet'));
  const imports = ['timestamp', 'wrappers'].map((name) =>
    Buffer.from(`google/protobuf/${name}.proto\x12\x0fgoogle.protobuf`),
  );
  // A FileDescriptorSet has the files in field 1, each after its length as a varint.
  const parts = [...imports, HEADER].flatMap((header) => {
    const file = findDescriptor(binary, header);
    const length = [0, 7, 14].map((shift) => ((file.length >> shift) & 127) | (shift < 14 ? 128 : 0));
    return [Buffer.from([0x0a, ...length]), file];
  });
  return loadFileDescriptorSetFromBuffer(Buffer.concat(parts));
}

/** Returns one line for each field, enum value and method of the package csi.v1. */
function listDeclarations(definitions: PackageDefinition): string[] {
  return Object.entries(definitions).flatMap(([name, definition]) => {
    if (!name.startsWith('csi.v1.')) return [];
    if (!('format' in definition))
      return Object.values(definition satisfies ServiceDefinition).map(({ path }) => path);
    const { field = [], value = [] } = definition.type as Descriptor;
    const normalize = (text: string) => text.replaceAll('_', '').toLowerCase();
    return [
      ...field.map((f) => `${name}.${normalize(f.name)} = ${f.number} ${f.label} ${f.type}`),
      ...value.map((v) => `${name}.${v.name} = ${v.number}`),
    ];
  });
}

it('declares only methods, fields and values that the specification has', () => {
  const official = new Set(listDeclarations(loadOfficial()));
  const ours = listDeclarations(loadServices());
  expect(ours.length).toBeGreaterThan(100);
  expect(ours.filter((line) => !official.has(line))).toEqual([]);
});
