// Command plugin is a small CSI node plugin that meets the conformance level core.
//
// It authorizes each mount, downloads and verifies the weights once, and mounts them read-only. It
// is an example: it neither resumes a download nor frees space.
package main

import (
	"context"
	"crypto/tls"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"k8s.io/client-go/util/cert"
)

var (
	nodeName     = flag.String("node", "", "the name of this Node")
	csiSocket    = flag.String("csi-socket", "/csi/csi.sock", "the socket that kubelet calls")
	httpsAddress = flag.String("https", ":32444", "the address for health checks and metrics")
	cacheRoot    = flag.String("cache", "/var/lib/models", "the directory that holds the weights")
	kubeletDir   = flag.String("kubelet-dir", "/var/lib/kubelet", "kubelet's directory")
)

func main() {
	flag.Parse()
	if err := run(); err != nil {
		slog.Error("The plugin has stopped.", "error", err)
		os.Exit(1)
	}
}

func run() error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer stop()
	group, ctx := errgroup.WithContext(ctx)

	changed := newTrigger()
	cluster, err := watchCluster(ctx, *nodeName, changed)
	if err != nil {
		return fmt.Errorf("connecting to the API server: %w", err)
	}
	cache, err := openCache(*cacheRoot, changed)
	if err != nil {
		return fmt.Errorf("opening the cache: %w", err)
	}
	kubeletRoot, err := filepath.EvalSymlinks(*kubeletDir)
	if err != nil {
		return fmt.Errorf("finding kubelet's directory: %w", err)
	}
	podsDir := filepath.Join(kubeletRoot, "pods")
	driver := &driver{cluster: cluster, cache: cache, podsDir: podsDir, changed: changed}

	group.Go(func() error { return serveCSI(ctx, driver) })
	group.Go(func() error { return serveHealth(ctx, cluster.synced) })
	group.Go(func() error { return driver.reportStatus(ctx) })
	return group.Wait()
}

func serveCSI(ctx context.Context, driver *driver) error {
	if err := os.Remove(*csiSocket); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	listener, err := net.Listen("unix", *csiSocket)
	if err != nil {
		return err
	}
	server := grpc.NewServer()
	csi.RegisterIdentityServer(server, driver)
	csi.RegisterNodeServer(server, driver)
	context.AfterFunc(ctx, server.GracefulStop)
	return server.Serve(listener)
}

// serveHealth serves the probes and an empty page of metrics, with a self-signed certificate.
func serveHealth(ctx context.Context, ready func() bool) error {
	certPEM, keyPEM, err := cert.GenerateSelfSignedCertKey("localhost", nil, nil)
	if err != nil {
		return err
	}
	certificate, err := tls.X509KeyPair(certPEM, keyPEM)
	if err != nil {
		return err
	}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /livez", func(http.ResponseWriter, *http.Request) {})
	mux.HandleFunc("GET /metrics", func(http.ResponseWriter, *http.Request) {})
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, _ *http.Request) {
		if !ready() {
			http.Error(w, "The plugin has not read the artifacts yet.", http.StatusServiceUnavailable)
		}
	})
	server := &http.Server{
		Addr:              *httpsAddress,
		Handler:           mux,
		TLSConfig:         &tls.Config{Certificates: []tls.Certificate{certificate}},
		ReadHeaderTimeout: 10 * time.Second,
	}
	context.AfterFunc(ctx, func() { server.Close() })
	if err := server.ListenAndServeTLS("", ""); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}
