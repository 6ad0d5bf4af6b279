package dray

import (
	"fmt"
	"io/fs"
	"os"
	"path"

	apiv1 "dray/api/v1"
)

const (
	filesMax     = 2_000
	fileBytesMax = 4_000_000 // of all files
)

// ReadFiles reads files and directories below root for ApplyCompose; without paths, all of it.
// It skips .git, and follows only relative links to files below root.
func ReadFiles(root string, paths ...string) ([]*apiv1.ProjectFile, error) {
	directory, err := os.OpenRoot(root)
	if err != nil {
		return nil, err
	}
	defer directory.Close()
	var files []*apiv1.ProjectFile
	var size int64
	visit := func(name string, entry fs.DirEntry, err error) error {
		if err == nil && entry.IsDir() && entry.Name() == ".git" {
			return fs.SkipDir
		}
		if err != nil || entry.IsDir() {
			return err
		}
		info, err := directory.Stat(name)
		if err != nil {
			return err
		}
		if !info.Mode().IsRegular() {
			return fmt.Errorf("%s is not a regular file", name)
		}
		if size += info.Size(); size > fileBytesMax || len(files) >= filesMax {
			return fmt.Errorf("%s has more than %d files or %d bytes; name the paths that the project needs", root, filesMax, fileBytesMax)
		}
		file := &apiv1.ProjectFile{Path: name}
		setModeAndOwner(file, info)
		file.Content, err = directory.ReadFile(name)
		files = append(files, file)
		return err
	}
	if len(paths) == 0 {
		paths = []string{"."}
	}
	for _, name := range paths {
		if err := fs.WalkDir(directory.FS(), path.Clean(name), visit); err != nil {
			return nil, err
		}
	}
	return files, nil
}
