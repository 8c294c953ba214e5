package main

import (
	"context"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/client-go/rest"
	toolscache "k8s.io/client-go/tools/cache"

	"example.com/go-delivery/api"
)

// cluster is the plugin's view of the API server: all artifacts, and this node's NodeModelStore.
type cluster struct {
	node      string
	client    rest.Interface
	artifacts toolscache.SharedInformer
	stores    toolscache.SharedInformer
}

// watchCluster starts the informers. Every change of the NodeModelStore fires the trigger.
func watchCluster(ctx context.Context, node string, changed trigger) (*cluster, error) {
	client, err := newClient()
	if err != nil {
		return nil, err
	}
	inform := func(resource string, kind runtime.Object, selector fields.Selector) toolscache.SharedInformer {
		source := toolscache.NewListWatchFromClient(client, resource, metav1.NamespaceAll, selector)
		informer := toolscache.NewSharedInformer(source, kind, 0)
		go informer.RunWithContext(ctx)
		return informer
	}
	c := &cluster{
		node:      node,
		client:    client,
		artifacts: inform("modelartifacts", &api.ModelArtifact{}, fields.Everything()),
		stores:    inform("nodemodelstores", &api.NodeModelStore{}, fields.OneTermEqualSelector("metadata.name", node)),
	}
	_, err = c.stores.AddEventHandler(toolscache.ResourceEventHandlerFuncs{
		AddFunc:    func(any) { changed.fire() },
		UpdateFunc: func(any, any) { changed.fire() },
	})
	return c, err
}

func newClient() (rest.Interface, error) {
	config, err := rest.InClusterConfig()
	if err != nil {
		return nil, err
	}
	scheme := runtime.NewScheme()
	if err := api.AddToScheme(scheme); err != nil {
		return nil, err
	}
	config.APIPath = "/apis"
	config.GroupVersion = &api.GroupVersion
	config.NegotiatedSerializer = serializer.NewCodecFactory(scheme).WithoutConversion()
	return rest.RESTClientFor(config)
}

func (c *cluster) synced() bool {
	return c.artifacts.HasSynced() && c.stores.HasSynced()
}

// artifact returns a shared, read-only artifact, or nil if there is none.
func (c *cluster) artifact(namespace, name string) *api.ModelArtifact {
	return lookUp[api.ModelArtifact](c.artifacts, namespace+"/"+name)
}

// store returns the shared, read-only NodeModelStore, or nil if there is none.
func (c *cluster) store() *api.NodeModelStore {
	return lookUp[api.NodeModelStore](c.stores, c.node)
}

func (c *cluster) updateStatus(ctx context.Context, store *api.NodeModelStore) error {
	return c.client.Put().Resource("nodemodelstores").Name(store.Name).SubResource("status").
		Body(store).Do(ctx).Error()
}

func lookUp[T any](informer toolscache.SharedInformer, key string) *T {
	item, _, _ := informer.GetStore().GetByKey(key) // A store in memory cannot fail.
	object, _ := item.(*T)
	return object
}
