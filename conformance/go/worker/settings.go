package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"os"
	"strconv"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	"sigs.k8s.io/controller-runtime/pkg/builder"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/predicate"

	"example.com/go-delivery/api"
)

const settingsSecret = "gpustack-settings"

const (
	settingEndpoint    = "model-artifact-huggingface-endpoint"
	settingProxy       = "model-artifact-https-proxy"
	settingNoProxy     = "model-artifact-no-proxy"
	settingCABundle    = "model-artifact-ca-bundle"
	settingInterval    = "model-artifact-revalidate-interval"
	settingHigh        = "model-store-high-watermark"
	settingLow         = "model-store-low-watermark"
	settingConcurrency = "model-store-download-concurrency"
	settingBandwidth   = "model-store-download-bandwidth"
	settingImage       = "model-prefetch-warmup-image"
)

var defaults = settings{
	settingEndpoint:    "https://huggingface.co",
	settingProxy:       "",
	settingNoProxy:     "",
	settingCABundle:    "",
	settingInterval:    "24h",
	settingHigh:        "80",
	settingLow:         "70",
	settingConcurrency: "8",
	settingBandwidth:   "0",
	settingImage:       "gpustack/mirrored-python:3.12-alpine",
}

// settings holds each Setting as text. A value is checked where it is used, so that a wrong one
// stops only what depends on it. No error quotes a value, which may hold a password.
type settings map[string]string

// seeds returns the defaults, overridden by the environment.
func seeds() settings {
	s := maps.Clone(defaults)
	for name := range s {
		if value, ok := os.LookupEnv("GPUSTACK_" + strings.ToUpper(strings.ReplaceAll(name, "-", "_"))); ok {
			s[name] = value
		}
	}
	return s
}

// settingsSource is the Secret in which the Settings are stored.
type settingsSource struct {
	reader    client.Reader
	namespace string
}

// load returns the seeds, overridden by the stored values.
func (source settingsSource) load(ctx context.Context) (settings, error) {
	var secret corev1.Secret
	if _, err := find(ctx, source.reader, source.namespace, settingsSecret, &secret); err != nil {
		return nil, err
	}
	s := seeds()
	for name, value := range secret.Data {
		s[name] = string(value)
	}
	return s, nil
}

// only restricts a watch of Secrets to this one.
func (source settingsSource) only() builder.Predicates {
	return builder.WithPredicates(predicate.NewPredicateFuncs(func(secret client.Object) bool {
		return secret.GetNamespace() == source.namespace && secret.GetName() == settingsSecret
	}))
}

func (s settings) validate() error {
	_, errSpec := s.nodeSpec()
	_, errInterval := s.revalidateInterval()
	return errors.Join(errSpec, errInterval)
}

// nodeSpec returns the configuration of a node that is in no pool.
func (s settings) nodeSpec() (api.NodeModelStoreSpec, error) {
	high, errHigh := s.integer(settingHigh, 2, 95)
	low, errLow := s.integer(settingLow, 1, high-1)
	concurrency, errConcurrency := s.integer(settingConcurrency, 1, 64)
	bandwidth, errBandwidth := s.bytes(settingBandwidth)
	endpoint, errEndpoint := s.url(settingEndpoint)
	proxy, errProxy := s.optionalURL(settingProxy)
	return api.NodeModelStoreSpec{
		Watermarks: api.Watermarks{HighPercent: high, LowPercent: low},
		Download:   api.Download{Concurrency: concurrency, BytesPerSecond: bandwidth},
		Hub: api.HubAccess{
			HuggingFaceEndpoint: endpoint,
			HTTPSProxy:          proxy,
			NoProxy:             s[settingNoProxy],
			CABundleConfigMap:   s[settingCABundle],
		},
	}, errors.Join(errHigh, errLow, errConcurrency, errBandwidth, errEndpoint, errProxy)
}

func (s settings) revalidateInterval() (time.Duration, error) {
	interval, err := time.ParseDuration(s[settingInterval])
	if err != nil || interval < time.Minute {
		return 0, fmt.Errorf("%s must be a duration of at least 1m", settingInterval)
	}
	return interval, nil
}

func (s settings) integer(name string, least, most int) (int, error) {
	value, err := strconv.Atoi(s[name])
	if err != nil || value < least || value > most {
		return value, fmt.Errorf("%s must be a number from %d to %d", name, least, most)
	}
	return value, nil
}

func (s settings) bytes(name string) (int64, error) {
	value, err := resource.ParseQuantity(s[name])
	if err != nil || value.Sign() < 0 {
		return 0, fmt.Errorf("%s must be a quantity that is not negative", name)
	}
	return value.Value(), nil
}

func (s settings) url(name string) (string, error) {
	value, err := url.Parse(s[name])
	if err != nil || (value.Scheme != "http" && value.Scheme != "https") || value.Host == "" || value.User != nil {
		return "", fmt.Errorf("%s must be an http or https URL without credentials", name)
	}
	return strings.TrimSuffix(s[name], "/"), nil
}

func (s settings) optionalURL(name string) (string, error) {
	if s[name] == "" {
		return "", nil
	}
	return s.url(name)
}
