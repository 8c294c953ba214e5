package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"unicode"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/equality"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/webhook/admission"

	"example.com/go-delivery/api"
)

const repositoryPart = `\w([\w.-]{0,94}\w)?`

var repositorySyntax = regexp.MustCompile(`^` + repositoryPart + `(/` + repositoryPart + `)?$`)

// admitter checks what the schemas of the CRDs cannot. It reads past the cache, because an object
// is often applied right after the ones that it names.
type admitter struct{ live client.Reader }

func (a *admitter) setup(mgr ctrl.Manager) error {
	return errors.Join(
		ctrl.NewWebhookManagedBy(mgr, &api.ModelArtifact{}).
			WithDefaulter(revisionDefaulter{}).
			WithValidator(validator[*api.ModelArtifact]{create: a.createArtifact, update: a.updateArtifact}).
			Complete(),
		ctrl.NewWebhookManagedBy(mgr, &api.ModelStoreBinding{}).
			WithValidator(validator[*api.ModelStoreBinding]{create: a.createBinding, update: a.updateBinding}).
			Complete(),
		ctrl.NewWebhookManagedBy(mgr, &api.ModelPrefetch{}).
			WithValidator(validator[*api.ModelPrefetch]{create: a.createPrefetch, update: a.updatePrefetch}).
			Complete(),
	)
}

// validator makes an admission.Validator of two functions.
type validator[T client.Object] struct {
	create func(ctx context.Context, object T) error
	update func(ctx context.Context, old, object T) error
}

func (v validator[T]) ValidateCreate(ctx context.Context, object T) (admission.Warnings, error) {
	return nil, v.create(ctx, object)
}

func (v validator[T]) ValidateUpdate(ctx context.Context, old, object T) (admission.Warnings, error) {
	return nil, v.update(ctx, old, object)
}

func (validator[T]) ValidateDelete(context.Context, T) (admission.Warnings, error) {
	return nil, nil
}

type revisionDefaulter struct{}

func (revisionDefaulter) Default(_ context.Context, artifact *api.ModelArtifact) error {
	if source := artifact.Spec.Source.HuggingFace; source != nil {
		source.Revision = cmp.Or(source.Revision, "main")
	}
	if source := artifact.Spec.Source.ModelScope; source != nil {
		source.Revision = cmp.Or(source.Revision, "master")
	}
	return nil
}

func (*admitter) createArtifact(_ context.Context, artifact *api.ModelArtifact) error {
	spec, source := artifact.Spec, artifact.Spec.Source
	hub := cmp.Or(source.HuggingFace, source.ModelScope)
	patterns := slices.Concat(spec.AllowPatterns, spec.IgnorePatterns)
	switch {
	case !exactlyOne(source.HuggingFace != nil, source.ModelScope != nil, source.Claim != nil, source.Image != nil):
		return errors.New("spec.source must have exactly one member")
	case spec.ExpectedDigest != "":
		return errors.New("this worker does not support spec.expectedDigest")
	case hub == nil && len(patterns) > 0:
		return errors.New("only a hub source can have patterns")
	case source.Claim != nil && leavesRoot(source.Claim.Path):
		return errors.New("the path in a claim must be relative and have no .. element")
	case hub == nil:
		return nil
	case !repositorySyntax.MatchString(hub.Repository), strings.Contains(hub.Repository, "--"), strings.Contains(hub.Repository, ".."):
		return errors.New("the repository must be a name such as owner/model")
	case strings.ContainsFunc(hub.Revision, unicode.IsSpace), hasControl(hub.Revision):
		return errors.New("the revision must have no whitespace or control character")
	case slices.ContainsFunc(patterns, hasControl):
		return errors.New("a pattern must have no control character")
	}
	return nil
}

func (*admitter) updateArtifact(_ context.Context, old, artifact *api.ModelArtifact) error {
	if !equality.Semantic.DeepEqual(old.Spec, artifact.Spec) {
		return errors.New("a ModelArtifact is an identity: create another one instead of changing its spec")
	}
	return nil
}

func (a *admitter) createBinding(ctx context.Context, binding *api.ModelStoreBinding) error {
	if binding.Spec.Quota.Bytes.Sign() <= 0 {
		return errors.New("spec.quota.bytes must be more than zero")
	}
	for _, ref := range binding.Spec.StoreRefs {
		if err := a.live.Get(ctx, client.ObjectKey{Name: ref.Name}, &api.ModelStore{}); err != nil {
			return fmt.Errorf("spec.storeRefs: %v", err)
		}
	}
	return nil
}

func (*admitter) updateBinding(_ context.Context, old, binding *api.ModelStoreBinding) error {
	switch {
	case !slices.Equal(old.Spec.StoreRefs, binding.Spec.StoreRefs):
		return errors.New("spec.storeRefs cannot change")
	case binding.Spec.Quota.Bytes.Cmp(old.Spec.Quota.Bytes) < 0:
		return errors.New("spec.quota.bytes cannot shrink")
	case old.Spec.AllowPinned && !binding.Spec.AllowPinned:
		return errors.New("spec.allowPinned cannot be turned off")
	}
	return nil
}

func (a *admitter) createPrefetch(ctx context.Context, prefetch *api.ModelPrefetch) error {
	spec := prefetch.Spec
	if spec.Placement.NodeSelector != nil && len(spec.Placement.InstanceTypes) > 0 {
		return errors.New("spec.placement must not have both instanceTypes and nodeSelector")
	}
	if _, err := metav1.LabelSelectorAsSelector(spec.Placement.NodeSelector); err != nil {
		return fmt.Errorf("spec.placement.nodeSelector: %v", err)
	}
	var binding api.ModelStoreBinding
	if err := a.live.Get(ctx, client.ObjectKey{Namespace: prefetch.Namespace, Name: spec.BindingRef.Name}, &binding); err != nil {
		return fmt.Errorf("spec.bindingRef: %v", err)
	}
	if spec.Retention.Pinned && !binding.Spec.AllowPinned {
		return errors.New("the binding does not allow pinning")
	}
	intent, err := expand(ctx, a.live, prefetch)
	if err != nil {
		return err
	}
	if intent.artifact.Name == "" {
		return errors.New("spec.artifactRef names no artifact of this namespace")
	}
	var nodes corev1.NodeList
	if err := a.live.List(ctx, &nodes); err != nil {
		return err
	}
	return errors.Join(a.checkPools(ctx, &binding, intent.targetsAmong(nodes.Items)), a.checkBudget(ctx, &binding, intent, nodes.Items))
}

// updatePrefetch lets labels and finalizers change even if the prefetch would no longer be admitted.
func (a *admitter) updatePrefetch(ctx context.Context, old, prefetch *api.ModelPrefetch) error {
	if equality.Semantic.DeepEqual(old.Spec, prefetch.Spec) {
		return nil
	}
	return a.createPrefetch(ctx, prefetch)
}

// checkPools fails unless every target is in a pool that the binding names.
func (a *admitter) checkPools(ctx context.Context, binding *api.ModelStoreBinding, targets []corev1.Node) error {
	var pools api.ModelStoreList
	if err := a.live.List(ctx, &pools); err != nil {
		return err
	}
	granted := slices.DeleteFunc(pools.Items, func(pool api.ModelStore) bool {
		return !slices.Contains(binding.Spec.StoreRefs, api.Reference{Name: pool.Name})
	})
	for _, node := range targets {
		if len(poolsOf(&node, granted)) == 0 {
			return errors.New("a target is outside the stores that the binding names")
		}
	}
	return nil
}

// checkBudget fails unless the namespace's prefetches fit the budget together with a new one. Each
// digest counts once, for the most nodes that any prefetch asks of it.
func (a *admitter) checkBudget(ctx context.Context, binding *api.ModelStoreBinding, asked *intent, nodes []corev1.Node) error {
	var prefetches api.ModelPrefetchList
	if err := a.live.List(ctx, &prefetches, client.InNamespace(binding.Namespace)); err != nil {
		return err
	}
	intents := []*intent{asked}
	for _, other := range prefetches.Items {
		if other.Name == asked.prefetch.Name {
			continue
		}
		intent, err := expand(ctx, a.live, &other)
		if err != nil {
			return err
		}
		intents = append(intents, intent)
	}
	widest := map[string]int64{}
	for _, intent := range intents {
		size := intent.size() * int64(len(intent.targetsAmong(nodes)))
		widest[intent.digest()] = max(widest[intent.digest()], size)
	}
	var total int64
	for _, size := range widest {
		total += size
	}
	if quota := &binding.Spec.Quota.Bytes; quota.CmpInt64(total) < 0 {
		return fmt.Errorf("the namespace's prefetches would need %d bytes, and its budget is %s", total, quota)
	}
	return nil
}

func exactlyOne(conditions ...bool) bool {
	first := slices.Index(conditions, true)
	return first >= 0 && !slices.Contains(conditions[first+1:], true)
}

func leavesRoot(path string) bool {
	return strings.HasPrefix(path, "/") || slices.Contains(strings.Split(path, "/"), "..")
}

func hasControl(text string) bool { return strings.ContainsFunc(text, unicode.IsControl) }
