package hub

import (
	"crypto/sha1"
	"crypto/sha256"
	"fmt"
	"io"
	"io/fs"
	"regexp"
	"slices"
	"strings"
	"unicode"
)

var digestSyntax = regexp.MustCompile(`^(sha256:[0-9a-f]{64}|gitsha1:[0-9a-f]{40})$`)

// File is one line of a manifest.
type File struct {
	Path   string
	Size   int64
	Digest string
}

// Copy copies the file's content, and fails unless it has the listed size and digest.
func (f File) Copy(dst io.Writer, src io.Reader) error {
	algorithm, _, _ := strings.Cut(f.Digest, ":")
	sum := sha256.New()
	if algorithm == "gitsha1" {
		sum = sha1.New()
		fmt.Fprintf(sum, "blob %d\x00", f.Size)
	}
	size, err := io.Copy(io.MultiWriter(dst, sum), io.LimitReader(src, f.Size+1))
	if err != nil {
		return err
	}
	if size != f.Size || fmt.Sprintf("%s:%x", algorithm, sum.Sum(nil)) != f.Digest {
		return Errorf(IntegrityMismatch, "a file differs from the manifest in size or hash")
	}
	return nil
}

// Manifest lists files in the order of their paths' bytes.
type Manifest []File

func newManifest(files []File) (Manifest, error) {
	slices.SortFunc(files, func(a, b File) int { return strings.Compare(a.Path, b.Path) })
	for i, file := range files {
		switch {
		case !validPath(file.Path):
			return nil, Errorf(InvalidManifest, "the hub lists a path that is not allowed")
		case !digestSyntax.MatchString(file.Digest):
			return nil, Errorf(InvalidManifest, "the hub lists a malformed digest")
		case file.Size < 0:
			return nil, Errorf(InvalidManifest, "the hub lists a negative size")
		case i > 0 && files[i-1].Path == file.Path:
			return nil, Errorf(InvalidManifest, "the hub lists a path twice")
		}
	}
	return files, nil
}

// validPath also refuses U+FFFD, which encoding/json puts in the place of invalid UTF-8.
func validPath(path string) bool {
	return fs.ValidPath(path) && path != "." &&
		!strings.ContainsFunc(path, unicode.IsControl) &&
		!strings.ContainsRune(path, unicode.ReplacementChar)
}

// Filter returns the files that an artifact's patterns keep.
func (m Manifest) Filter(allow, ignore []string) Manifest {
	allowed, ignored := compile(allow), compile(ignore)
	return slices.DeleteFunc(slices.Clone(m), func(file File) bool {
		return len(allow) > 0 && !allowed.match(file.Path) || ignored.match(file.Path)
	})
}

// Digest returns the hash of the manifest's canonical text.
func (m Manifest) Digest() string {
	sum := sha256.New()
	fmt.Fprintln(sum, "gpustack-manifest v1")
	for _, file := range m {
		fmt.Fprintln(sum, file.Digest, file.Size, file.Path)
	}
	return fmt.Sprintf("sha256:%x", sum.Sum(nil))
}

// Size returns the size of all files together.
func (m Manifest) Size() int64 {
	var size int64
	for _, file := range m {
		size += file.Size
	}
	return size
}
