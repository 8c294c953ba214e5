package main

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"sync"

	"example.com/go-delivery/api"
	"example.com/go-delivery/hub"
)

// A digest's directory is built under partial/ and renamed into published/ when it is complete. It
// holds the files in tree/ and, beside them, a marker that names the digest.
const (
	partialName   = "partial"
	publishedName = "published"
	treeName      = "tree"
	markerName    = "digest"
)

// cache holds the node's weights, and the attempts to download more.
type cache struct {
	root    string
	changed trigger

	mu       sync.Mutex
	attempts map[string]*attempt // An attempt stays here until its digest is published.
}

func openCache(root string, changed trigger) (*cache, error) {
	if err := os.RemoveAll(filepath.Join(root, partialName)); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(filepath.Join(root, publishedName), 0o755); err != nil {
		return nil, err
	}
	return &cache{root: root, changed: changed, attempts: map[string]*attempt{}}, nil
}

func (c *cache) published(digest string) string {
	return filepath.Join(c.root, publishedName, digest)
}

func (c *cache) tree(digest string) string {
	return filepath.Join(c.published(digest), treeName)
}

// has reports whether a digest is published completely.
func (c *cache) has(digest string) bool {
	marker, err := os.ReadFile(filepath.Join(c.published(digest), markerName))
	return err == nil && string(marker) == digest
}

// download fetches and verifies all files of an artifact, and then publishes them in one step.
func (c *cache) download(ctx context.Context, repository hub.Repository, artifact *api.ModelArtifact, progress *progress) error {
	commit, digest := artifact.Status.Resolved.Revision, artifact.Status.Resolved.ManifestDigest
	manifest, err := repository.Manifest(ctx, commit)
	if err != nil {
		return err
	}
	manifest = manifest.Filter(artifact.Spec.AllowPatterns, artifact.Spec.IgnorePatterns)
	if manifest.Digest() != digest {
		return hub.Errorf(hub.IntegrityMismatch, "the hub's listing does not have the resolved digest")
	}
	partial := filepath.Join(c.root, partialName, digest)
	defer os.RemoveAll(partial)
	for _, file := range manifest {
		err := writeFile(filepath.Join(partial, treeName, file.Path), func(w io.Writer) error {
			return repository.Download(ctx, commit, file, io.MultiWriter(w, progress))
		})
		if err != nil {
			return err
		}
	}
	return c.publish(partial, digest)
}

func (c *cache) publish(partial, digest string) error {
	if err := os.WriteFile(filepath.Join(partial, markerName), []byte(digest), 0o644); err != nil {
		return err
	}
	err := filepath.WalkDir(partial, func(path string, _ fs.DirEntry, err error) error {
		return errors.Join(err, syncPath(path))
	})
	if err != nil {
		return err
	}
	// Anything that is already there has lost its marker.
	if err := os.RemoveAll(c.published(digest)); err != nil {
		return err
	}
	if err := os.Rename(partial, c.published(digest)); err != nil {
		return err
	}
	return syncPath(filepath.Join(c.root, publishedName))
}

// trees returns an entry for every published digest.
func (c *cache) trees() ([]api.Model, error) {
	entries, err := os.ReadDir(filepath.Join(c.root, publishedName))
	if err != nil {
		return nil, err
	}
	var models []api.Model
	for _, entry := range entries {
		if !c.has(entry.Name()) {
			continue
		}
		size, err := sizeOf(c.tree(entry.Name()))
		if err != nil {
			return nil, err
		}
		models = append(models, api.Model{Digest: entry.Name(), State: api.Ready, SizeBytes: size})
	}
	return models, nil
}

func writeFile(path string, fill func(io.Writer) error) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o644)
	if err != nil {
		return err
	}
	return errors.Join(fill(file), file.Close())
}

func syncPath(path string) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	return file.Sync()
}

func sizeOf(dir string) (int64, error) {
	var size int64
	err := filepath.Walk(dir, func(_ string, info fs.FileInfo, err error) error {
		if err == nil && !info.IsDir() {
			size += info.Size()
		}
		return err
	})
	return size, err
}
