// Compares the hand-written csi.proto with the official descriptor that is compiled into the kubelet.
import { readFileSync } from 'node:fs';
import { inflateRawSync } from 'node:zlib';
import { loadFileDescriptorSetFromBuffer, loadSync } from '@grpc/proto-loader';
import type { PackageDefinition, ServiceDefinition } from '@grpc/proto-loader';

import { loadServices } from '../../../kubernetes/csi/server.ts';
import { ensureTool } from '../../support/kubernetes/tools.ts';

interface MessageType {
  readonly fileDescriptorProtos: readonly Buffer[];
}

interface Descriptor {
  readonly name: string;
  readonly field?: { name: string; number: number; label: string; type: string }[];
  readonly value?: { name: string; number: number }[];
}

const HEADER = Buffer.from('csi.proto\x12\x06csi.v1');
const TRAILER = Buffer.from('b\x06proto3');

/** Returns the FileDescriptorProto of csi.v1, which a Go program embeds, either plainly or compressed with gzip. */
function findDescriptor(binary: Buffer): Buffer {
  const plain = binary.indexOf(HEADER);
  if (plain >= 0) {
    const end = binary.indexOf(TRAILER, plain) + TRAILER.length;
    return binary.subarray(binary.lastIndexOf('\n', plain - 2), end);
  }
  for (let at = 0; (at = binary.indexOf('1f8b0800', at + 1, 'hex')) > 0;) {
    try {
      const data = inflateRawSync(binary.subarray(at + 10, at + 200_000));
      if (data.includes(HEADER)) return data;
    } catch {
      // These bytes only look like the start of a gzip stream.
    }
  }
  throw new Error('the kubelet contains no CSI descriptor');
}

function loadOfficial(): PackageDefinition {
  // The specification imports these files, which proto-loader has built in.
  const paths = ['descriptor', 'timestamp', 'wrappers'].map((n) => `google/protobuf/${n}.proto`);
  const { fileDescriptorProtos } = loadSync(paths)['google.protobuf.Timestamp'] as MessageType;
  const files = [...fileDescriptorProtos, findDescriptor(readFileSync(ensureTool('kubelet')))];
  // A FileDescriptorSet has the files in field 1, each after its length as a varint.
  const parts = files.flatMap((file) => {
    const { length } = file;
    return [Buffer.from([0x0a, length | 128, (length >> 7) | 128, length >> 14]), file];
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
  expect(ours.length).toBeGreaterThan(90);
  expect(ours.filter((line) => !official.has(line))).toEqual([]);
});
