package main

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
)

// mountedDigests returns the digest that is mounted at each target below a directory. The kernel's
// table is the only record of mounts, so a restart of the plugin loses nothing.
func mountedDigests(below string) (map[string]string, error) {
	table, err := os.ReadFile("/proc/self/mountinfo")
	if err != nil {
		return nil, err
	}
	digests := map[string]string{}
	for line := range strings.Lines(string(table)) {
		fields := strings.Fields(line)
		source, target := fields[3], fields[4]
		if strings.HasPrefix(target, below+"/") && filepath.Base(source) == treeName {
			digests[target] = filepath.Base(filepath.Dir(source))
		}
	}
	return digests, nil
}

func mountReadOnly(source, target string) error {
	if err := os.MkdirAll(target, 0o750); err != nil {
		return err
	}
	if err := syscall.Mount(source, target, "", syscall.MS_BIND, ""); err != nil {
		return err
	}
	// The kernel ignores all other flags while it creates a bind mount.
	const flags = syscall.MS_REMOUNT | syscall.MS_BIND | syscall.MS_RDONLY | syscall.MS_NOSUID | syscall.MS_NODEV
	if err := syscall.Mount("", target, "", flags, ""); err != nil {
		return errors.Join(err, unmount(target))
	}
	return nil
}

// unmount removes a target. It succeeds if nothing is mounted there, or if the target is gone.
func unmount(target string) error {
	err := syscall.Unmount(target, 0)
	if err == nil || errors.Is(err, syscall.EINVAL) {
		err = os.Remove(target)
	}
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}
