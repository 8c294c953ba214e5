package main

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"example.com/go-delivery/api"
	"example.com/go-delivery/hub"
)

const (
	firstBackoff = time.Minute
	maxBackoff   = time.Hour
)

// attempt is the latest download of a digest. The cache's mutex guards model and backoff.
type attempt struct {
	model    api.Model
	backoff  time.Duration
	progress progress
}

// progress counts the bytes that are written to it.
type progress struct{ atomic.Int64 }

func (p *progress) Write(data []byte) (int, error) {
	p.Add(int64(len(data)))
	return len(data), nil
}

// fetch starts a download unless one is running or backing off, and returns how it stands.
func (c *cache) fetch(ctx context.Context, repository hub.Repository, artifact *api.ModelArtifact) api.Model {
	digest, size := artifact.Status.Resolved.ManifestDigest, artifact.Status.Resolved.SizeBytes
	c.mu.Lock()
	defer c.mu.Unlock()
	next := &attempt{
		model:   api.Model{Digest: digest, State: api.Downloading, SizeBytes: size},
		backoff: firstBackoff,
	}
	if last, ok := c.attempts[digest]; ok {
		if last.model.State == api.Downloading || time.Now().Before(last.model.RetryTime.Time) {
			model := last.model
			model.DownloadedBytes = last.progress.Load()
			return model
		}
		next.backoff = min(2*last.backoff, maxBackoff)
	} else if c.has(digest) { // The download has ended since the caller looked.
		return api.Model{Digest: digest, State: api.Ready, SizeBytes: size, DownloadedBytes: size}
	}
	c.attempts[digest] = next
	c.changed.fire()
	go func() { c.finish(next, c.download(ctx, repository, artifact, &next.progress)) }()
	return next.model
}

func (c *cache) finish(a *attempt, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	defer c.changed.fire()
	if err == nil {
		delete(c.attempts, a.model.Digest)
		return
	}
	slog.Warn("A download has failed.", "digest", a.model.Digest, "error", err)
	a.model.State = api.Failed
	a.model.Reason, a.model.Message = string(hub.ReasonOf(err)), err.Error()
	a.model.RetryTime = metav1.NewTime(time.Now().Add(a.backoff)).Rfc3339Copy()
}

// unfinished returns an entry for every download that is running or has failed.
func (c *cache) unfinished() []api.Model {
	c.mu.Lock()
	defer c.mu.Unlock()
	var models []api.Model
	for _, each := range c.attempts {
		models = append(models, each.model)
	}
	return models
}
