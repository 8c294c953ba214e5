// Package api declares the kinds of worker.gpustack.ai, with the fields that the example uses.
//
// +kubebuilder:object:generate=true
package api

//go:generate go run sigs.k8s.io/controller-tools/cmd/controller-gen@v0.21.0 object paths=.

import (
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
)

// DriverName is the name of the CSI driver.
const DriverName = "model.csi.gpustack.ai"

// These volume attributes tell the plugin which weights a Pod asks for.
const (
	AttributeArtifact = "artifact"
	AttributeUID      = "artifactUID"
	AttributeDigest   = "manifestDigest"
)

// GroupVersion is the API group and version of all kinds.
var GroupVersion = schema.GroupVersion{Group: "worker.gpustack.ai", Version: "v1alpha1"}

// AddToScheme registers the kinds.
func AddToScheme(scheme *runtime.Scheme) error {
	scheme.AddKnownTypes(GroupVersion,
		&ModelArtifact{}, &ModelArtifactList{},
		&NodeModelStore{}, &NodeModelStoreList{},
		&ModelStore{}, &ModelStoreList{},
		&ModelStoreBinding{}, &ModelStoreBindingList{},
		&ModelPrefetch{}, &ModelPrefetchList{},
		&ModelDeployment{}, &ModelDeploymentList{},
		&Instance{}, &InstanceList{},
		&InstanceType{}, &InstanceTypeList{},
	)
	metav1.AddToGroupVersion(scheme, GroupVersion)
	return nil
}

// Reference names another object.
type Reference struct {
	Name string `json:"name"`
}
