//go:build unix

package dray

import (
	"io/fs"
	"syscall"

	apiv1 "dray/api/v1"
)

func setModeAndOwner(file *apiv1.ProjectFile, info fs.FileInfo) {
	owner := info.Sys().(*syscall.Stat_t)
	file.Mode, file.Uid, file.Gid = new(int32(info.Mode().Perm())), new(int32(owner.Uid)), new(int32(owner.Gid))
}
