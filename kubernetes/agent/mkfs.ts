/**
 * The commands that create a volume's filesystem. A volume can move to any node, so its features must not follow the
 * defaults of the image's mkfs, which grow with each release. The kernel refuses to mount what it does not know.
 */

/**
 * mkfs.xfs cannot turn all features off, and rejects the names of those that are newer than itself. Each release of
 * xfsprogs therefore comes with a file that names all of its features as they were for one kernel
 * (`-c` in mkfs.xfs(8)). This one is the oldest with timestamps after 2038. Its newest features are `bigtime` and
 * `inobtcount` (Linux 5.10).
 */
const XFS_PROFILE = '/usr/share/xfsprogs/mkfs/lts_5.15.conf';

/**
 * `none` discards the features of mke2fs.conf (`-O` in mke2fs(8)). In e2fsprogs 1.47, those include `orphan_file`, with
 * which Linux before 5.15 cannot write to a filesystem that was not unmounted, as after a failover (ext4(5)).
 */
const EXT4_FEATURES =
  'none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg,' +
  'sparse_super,large_file,huge_file,dir_nlink,extra_isize,metadata_csum';

/** Each command takes the device as its last argument. A new volume is empty, so neither discards it first. */
export const MKFS_COMMANDS: Readonly<Record<'ext4' | 'xfs', readonly [string, ...string[]]>> = {
  xfs: ['mkfs.xfs', '-q', '-f', '-K', '-c', `options=${XFS_PROFILE}`],
  ext4: ['mkfs.ext4', ...'-q -F -b 4096 -I 256 -m 0 -E nodiscard -O'.split(' '), EXT4_FEATURES],
};
