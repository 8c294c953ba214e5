package api

import metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

// The kinds in this file belong to the full operator. The worker only reads them.

// ModelDeployment serves an artifact.
//
// +kubebuilder:object:root=true
type ModelDeployment struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata,omitzero"`

	Spec ModelDeploymentSpec `json:"spec"`
}

// +kubebuilder:object:root=true
type ModelDeploymentList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitzero"`

	Items []ModelDeployment `json:"items"`
}

type ModelDeploymentSpec struct {
	Model ModelUse `json:"model"`
	Roles []Role   `json:"roles,omitempty"`
}

type ModelUse struct {
	ArtifactRef Reference `json:"artifactRef"`
}

type Role struct {
	InstanceType string `json:"instanceType"`
}

// Instance is a workload that may have artifacts among its volumes.
//
// +kubebuilder:object:root=true
type Instance struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata,omitzero"`

	Spec InstanceSpec `json:"spec"`
}

// +kubebuilder:object:root=true
type InstanceList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitzero"`

	Items []Instance `json:"items"`
}

type InstanceSpec struct {
	AdditionalVolumes []Volume `json:"additionalVolumes,omitempty"`
}

type Volume struct {
	Model ModelUse `json:"model,omitzero"`
}

// InstanceType describes a flavor of nodes.
//
// +kubebuilder:object:root=true
type InstanceType struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata,omitzero"`

	Spec InstanceTypeSpec `json:"spec"`
}

// +kubebuilder:object:root=true
type InstanceTypeList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitzero"`

	Items []InstanceType `json:"items"`
}

type InstanceTypeSpec struct {
	OS               string `json:"os"`
	Arch             string `json:"arch"`
	Acceleratable    bool   `json:"acceleratable,omitempty"`
	AcceleratorGroup string `json:"acceleratorGroup,omitempty"`
	GeneralGroup     string `json:"generalGroup,omitempty"`
}
