package main

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"syscall"
	"time"

	"k8s.io/apimachinery/pkg/api/equality"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"example.com/go-delivery/api"
)

// trigger asks for a status report. Requests that arrive during a report are merged into one.
type trigger chan struct{}

func newTrigger() trigger { return make(trigger, 1) }

func (t trigger) fire() {
	select {
	case t <- struct{}{}:
	default:
	}
}

// reportStatus keeps the status of the NodeModelStore up to date until the context ends.
func (d *driver) reportStatus(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-d.changed:
		}
		if err := d.writeStatus(ctx); err != nil {
			slog.Warn("The status could not be written, and will be tried again.", "error", err)
			time.AfterFunc(time.Second, d.changed.fire)
		}
	}
}

func (d *driver) writeStatus(ctx context.Context) error {
	stored := d.cluster.store()
	if stored == nil {
		return nil
	}
	models, err := d.models()
	if err != nil {
		return err
	}
	capacity, err := measure(d.cache.root, models)
	if err != nil {
		return err
	}
	store := stored.DeepCopy()
	store.Status.ObservedGeneration = store.Generation
	store.Status.Models, store.Status.Capacity = models, capacity
	meta.SetStatusCondition(&store.Status.Conditions,
		metav1.Condition{Type: "Ready", Status: metav1.ConditionTrue, Reason: "Serving"})
	if equality.Semantic.DeepEqual(store.Status, stored.Status) {
		return nil
	}
	return d.cluster.updateStatus(ctx, store)
}

// models returns one entry for each digest on the node, in the order of the digests.
func (d *driver) models() ([]api.Model, error) {
	unfinished := d.cache.unfinished()
	trees, err := d.cache.trees()
	if err != nil {
		return nil, err
	}
	mounts, err := mountedDigests(d.podsDir)
	if err != nil {
		return nil, err
	}
	inUse := slices.Collect(maps.Values(mounts))
	byDigest := map[string]api.Model{}
	for _, model := range slices.Concat(unfinished, trees) {
		model.Referenced = slices.Contains(inUse, model.Digest)
		byDigest[model.Digest] = model
	}
	var models []api.Model
	for _, digest := range slices.Sorted(maps.Keys(byDigest)) {
		models = append(models, byDigest[digest])
	}
	return models, nil
}

func measure(root string, models []api.Model) (api.Capacity, error) {
	var disk syscall.Statfs_t
	if err := syscall.Statfs(root, &disk); err != nil {
		return api.Capacity{}, err
	}
	used := int(100 * (disk.Blocks - disk.Bavail) / max(disk.Blocks, 1))
	capacity := api.Capacity{TotalBytes: int64(disk.Blocks) * disk.Frsize, UsedPercent: used / 5 * 5}
	for _, model := range models {
		if model.State == api.Ready {
			capacity.StoredBytes += model.SizeBytes
		}
	}
	return capacity, nil
}
