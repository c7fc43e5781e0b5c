// Runs the real mkfs, and reads the features of the result.
import { closeSync, openSync, readSync, truncateSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { MKFS_COMMANDS } from '../../../kubernetes/agent/mkfs.ts';
import { IMAGE_PATH } from '../../support/kubernetes/tools.ts';
import { runProgram } from '../../support/process/run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const dir = createTempDir();

function format(type: keyof typeof MKFS_COMMANDS, ...env: readonly string[]): string {
  const path = join(dir, type);
  writeFileSync(path, '');
  truncateSync(path, 300 * 2 ** 20);
  runProgram('env', `PATH=${IMAGE_PATH}`, ...env, ...MKFS_COMMANDS[type], path);
  return path;
}

it('gives XFS only features that Linux 5.10 has', () => {
  const fd = openSync(format('xfs'), 'r');
  const superblock = Buffer.alloc(512);
  readSync(fd, superblock);
  closeSync(fd);
  // The offsets and bits are those of `struct xfs_dsb` in fs/xfs/libxfs/xfs_format.h.
  const [FINOBT, REFLINK, INOBTCNT, FTYPE, SPINODES, BIGTIME] = [1, 4, 8, 1, 2, 8];
  expect({
    version: superblock.readUInt16BE(100) & 0xf,
    compat: superblock.readUInt32BE(208),
    roCompat: superblock.readUInt32BE(212),
    incompat: superblock.readUInt32BE(216),
    logIncompat: superblock.readUInt32BE(220),
  }).toEqual({
    version: 5,
    compat: 0,
    roCompat: FINOBT | REFLINK | INOBTCNT,
    incompat: FTYPE | SPINODES | BIGTIME,
    logIncompat: 0,
  });
});

it('gives ext4 the same features whatever mke2fs.conf says', () => {
  const config = join(dir, 'mke2fs.conf');
  const newFeatures =
    'ext4 = {\nfeatures = has_journal,extent,metadata_csum,metadata_csum_seed,orphan_file\n}';
  writeFileSync(config, `[defaults]\nbase_features = sparse_super2\n[fs_types]\n${newFeatures}\n`);
  const header = runProgram('dumpe2fs', '-h', format('ext4', `MKE2FS_CONFIG=${config}`));
  expect(/^Filesystem features: +(.*)/m.exec(header)?.[1]).toBe(
    'has_journal ext_attr resize_inode dir_index filetype extent 64bit flex_bg ' +
      'sparse_super large_file huge_file dir_nlink extra_isize metadata_csum',
  );
});
