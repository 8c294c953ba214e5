package api

import (
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// ModelStore overrides the configuration of a pool of nodes.
//
// +kubebuilder:object:root=true
type ModelStore struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata,omitzero"`

	Spec   ModelStoreSpec   `json:"spec"`
	Status ModelStoreStatus `json:"status,omitzero"`
}

// +kubebuilder:object:root=true
type ModelStoreList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitzero"`

	Items []ModelStore `json:"items"`
}

type ModelStoreSpec struct {
	NodeSelector metav1.LabelSelector `json:"nodeSelector"`
	Watermarks   *Watermarks          `json:"watermarks,omitempty"`
	Download     DownloadOverrides    `json:"download,omitzero"`
}

type DownloadOverrides struct {
	Concurrency    *int   `json:"concurrency,omitempty"`
	BytesPerSecond *int64 `json:"bytesPerSecond,omitempty"`
}

type ModelStoreStatus struct {
	Nodes      int                `json:"nodes"`
	Capacity   PoolCapacity       `json:"capacity"`
	Conditions []metav1.Condition `json:"conditions,omitempty"`
}

type PoolCapacity struct {
	TotalBytes  int64 `json:"totalBytes"`
	StoredBytes int64 `json:"storedBytes"`
}

// ModelStoreBinding grants a namespace a budget in some pools.
//
// +kubebuilder:object:root=true
type ModelStoreBinding struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata,omitzero"`

	Spec   ModelStoreBindingSpec   `json:"spec"`
	Status ModelStoreBindingStatus `json:"status,omitzero"`
}

// +kubebuilder:object:root=true
type ModelStoreBindingList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitzero"`

	Items []ModelStoreBinding `json:"items"`
}

type ModelStoreBindingSpec struct {
	StoreRefs   []Reference `json:"storeRefs"`
	Quota       Quota       `json:"quota"`
	AllowPinned bool        `json:"allowPinned,omitempty"`
}

type Quota struct {
	Bytes resource.Quantity `json:"bytes"`
}

type ModelStoreBindingStatus struct {
	UsedBytes  *resource.Quantity `json:"usedBytes,omitempty"`
	Conditions []metav1.Condition `json:"conditions,omitempty"`
}

// ModelPrefetch asks for weights on nodes before a Pod needs them.
//
// +kubebuilder:object:root=true
type ModelPrefetch struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata,omitzero"`

	Spec   ModelPrefetchSpec   `json:"spec"`
	Status ModelPrefetchStatus `json:"status,omitzero"`
}

// +kubebuilder:object:root=true
type ModelPrefetchList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitzero"`

	Items []ModelPrefetch `json:"items"`
}

type ModelPrefetchSpec struct {
	ArtifactRef Reference `json:"artifactRef"`
	BindingRef  Reference `json:"bindingRef"`
	Placement   Placement `json:"placement,omitzero"`
	MinReady    int       `json:"minReady,omitempty"`
	Retention   Retention `json:"retention,omitzero"`
}

type Placement struct {
	InstanceTypes []string              `json:"instanceTypes,omitempty"`
	NodeSelector  *metav1.LabelSelector `json:"nodeSelector,omitempty"`
}

type Retention struct {
	Pinned          bool             `json:"pinned,omitempty"`
	TTLAfterLastUse *metav1.Duration `json:"ttlAfterLastUse,omitempty"`
}

type ModelPrefetchStatus struct {
	DesiredNodes     int                `json:"desiredNodes"`
	ReadyNodes       int                `json:"readyNodes"`
	DownloadingNodes int                `json:"downloadingNodes"`
	LapsedNodes      []string           `json:"lapsedNodes,omitempty"`
	Conditions       []metav1.Condition `json:"conditions,omitempty"`
}
