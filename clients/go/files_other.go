//go:build !unix

package dray

import (
	"io/fs"

	apiv1 "dray/api/v1"
)

// Without a mode and an owner, a file keeps those of its deployed copy.
func setModeAndOwner(*apiv1.ProjectFile, fs.FileInfo) {}
