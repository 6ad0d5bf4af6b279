/** Reads a project's files for `applyCompose`. */

import { lstat, readdir, readFile, realpath, stat } from "node:fs/promises";
import { join, posix, sep } from "node:path";
import type { ProjectFile } from "./gen/dray/api/v1/cluster.js";

const FILES_MAX = 2_000;
const BYTES_MAX = 4_000_000; // of all files

/**
 * Reads files and directories below `root`; without paths, all of it. Skips `.git`, and follows
 * only links to files below `root`.
 */
export async function readFiles(root: string, ...paths: string[]): Promise<ProjectFile[]> {
  const inside = join(await realpath(root), sep);
  const files: ProjectFile[] = [];
  let bytes = 0;

  async function visit(path: string): Promise<void> {
    const location = join(inside, path);
    if ((await lstat(location)).isDirectory()) {
      for (const name of (await readdir(location)).sort()) {
        if (name !== ".git") await visit(posix.join(path, name));
      }
      return;
    }
    const info = await stat(location);
    if (!info.isFile() || !(await realpath(location)).startsWith(inside)) {
      throw new Error(`${path} is not a regular file below ${root}`);
    }
    bytes += info.size;
    if (bytes > BYTES_MAX || files.length >= FILES_MAX) {
      const limits = `${FILES_MAX} files or ${BYTES_MAX} bytes`;
      throw new Error(`${root} has more than ${limits}; name the paths that the project needs`);
    }
    const access = { mode: info.mode & 0o777, uid: info.uid, gid: info.gid };
    const content = await readFile(location);
    files.push({ path, content, ...(process.platform === "win32" ? {} : access) });
  }

  for (const path of paths.length > 0 ? paths : ["."]) await visit(path);
  return files;
}
