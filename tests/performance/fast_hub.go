// A Hugging Face hub on loopback that is fast enough for a large node. It serves one model over
// HTTPS, both in plain ranges and by the Xet protocol. fast_hub.py builds and starts it.
//
// The shards are windows into one endlessly repeated block of random bytes, so that a model of any
// size takes little memory. Once it has hashed them, the hub prints a line of JSON that describes
// itself. It ends when its standard input does.
//
// A Xet client asks for a token, and then for the reconstruction of a range of a file. That lists
// terms, each of which is a run of chunks in a stored block, a xorb. Here each term is a whole xorb
// of its own, and its chunks are not compressed.
package main

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"flag"
	"fmt"
	"io"
	"iter"
	"log"
	"net"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	repository = "bench/model"
	commit     = "cccccccccccccccccccccccccccccccccccccccc"

	chunkBytes       = 64 << 10
	chunkHeaderBytes = 8
	writeBytes       = 256 << 10
	// The block's length is no multiple of a request's, so a misplaced range changes the hash.
	blockBytes = 64<<20 + 4099

	// A connection may catch up this much after the hub was late, as with a TCP window.
	credit        = 250 * time.Millisecond
	shortestSleep = 4 * time.Millisecond
)

var (
	shardCount = flag.Int("shards", 1, "the number of files")
	shardBytes = flag.Int("shard-bytes", 1<<30, "the size of each file")
	termBytes  = flag.Int("term-bytes", 60<<20, "the size of a xorb")
	plainRate  = flag.Float64("rate", 0, "bytes per second for each plain range; 0 is unlimited")
	xetRate    = flag.Float64("xet-rate", 0, "the same for each xorb")
	delay      = flag.Duration("delay", 0, "the time before each response")
)

type object = map[string]any

// A span is the bytes from start to end, which is exclusive.
type span struct{ start, end int }

func (s span) size() int   { return s.end - s.start }
func (s span) chunks() int { return (s.size() + chunkBytes - 1) / chunkBytes }

// xorbBytes returns the size of a xorb that holds these bytes.
func (s span) xorbBytes() int { return s.size() + s.chunks()*chunkHeaderBytes }

type shard struct {
	path, sha256 string
	block        []byte // its beginning is repeated at its end, for a piece that wraps around
	shift        int
}

// pieces yields a span of the file in pieces of a size up to writeBytes.
func (s *shard) pieces(of span, size int) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		for at := of.start; at < of.end; at += size {
			if !yield(s.block[(at+s.shift)%blockBytes:][:min(size, of.end-at)]) {
				return
			}
		}
	}
}

// xorb yields each chunk of a span after its header, which has the format's version, the stored
// size, the compression and the original size.
func (s *shard) xorb(of span) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		for chunk := range s.pieces(of, chunkBytes) {
			a, b, c := byte(len(chunk)), byte(len(chunk)>>8), byte(len(chunk)>>16)
			if !yield([]byte{0, a, b, c, 0, a, b, c}) || !yield(chunk) {
				return
			}
		}
	}
}

func newShards() []*shard {
	block := make([]byte, blockBytes+writeBytes)
	rand.Read(block)
	copy(block[blockBytes:], block)
	shards := make([]*shard, *shardCount)
	var hashing sync.WaitGroup
	for i := range shards {
		s := &shard{path: fmt.Sprintf("model-%05d.safetensors", i), block: block, shift: i}
		shards[i] = s
		hashing.Go(func() {
			hash := sha256.New()
			for piece := range s.pieces(span{0, *shardBytes}, writeBytes) {
				hash.Write(piece)
			}
			s.sha256 = fmt.Sprintf("%x", hash.Sum(nil))
		})
	}
	hashing.Wait()
	return shards
}

// A hub redirects to a second server for the files' bytes, as the real one does.
type hub struct {
	shards     []*shard
	contentURL string
}

func (h *hub) handler() http.Handler {
	routes := http.NewServeMux()
	routes.HandleFunc("GET /api/models/"+repository+"/revision/{revision}", h.revision)
	routes.HandleFunc("GET /api/models/"+repository+"/tree/{revision}", h.tree)
	routes.HandleFunc("GET /api/models/"+repository+"/xet-read-token/{revision}", h.token)
	routes.HandleFunc("GET /"+repository+"/resolve/{revision}/{file}", h.ofFile(h.redirect))
	routes.HandleFunc("GET /ranges/{file}", h.ofFile(plainRange))
	routes.HandleFunc("GET /v2/reconstructions/{file}", h.ofFile(h.reconstruction))
	routes.HandleFunc("GET /xorbs/{file}/{start}/{end}", h.ofFile(xorb))
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		time.Sleep(*delay)
		routes.ServeHTTP(w, r)
	})
}

// ofFile finds the file that a request names by its path, or by its SHA-256 as its Xet hash.
func (h *hub) ofFile(serve func(http.ResponseWriter, *http.Request, *shard)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		for _, s := range h.shards {
			if name := r.PathValue("file"); name == s.path || name == s.sha256 {
				serve(w, r, s)
				return
			}
		}
		http.NotFound(w, r)
	}
}

func (h *hub) revision(w http.ResponseWriter, _ *http.Request) {
	var siblings []object
	for _, s := range h.shards {
		siblings = append(siblings, object{"rfilename": s.path})
	}
	writeJSON(w, object{"id": repository, "sha": commit, "siblings": siblings})
}

func (h *hub) tree(w http.ResponseWriter, _ *http.Request) {
	var entries []object
	for _, s := range h.shards {
		entries = append(entries, object{
			"type": "file", "path": s.path, "size": *shardBytes, "oid": s.sha256[:40], "xetHash": s.sha256,
			"lfs": object{"oid": s.sha256, "size": *shardBytes, "pointerSize": 134},
		})
	}
	writeJSON(w, entries)
}

// token sends the access to the store, which one library reads from the body and one does not.
func (h *hub) token(w http.ResponseWriter, _ *http.Request) {
	expires := time.Now().Add(time.Hour).Unix()
	w.Header().Set("X-Xet-Cas-Url", h.contentURL)
	w.Header().Set("X-Xet-Access-Token", "emulated")
	w.Header().Set("X-Xet-Token-Expiration", fmt.Sprint(expires))
	writeJSON(w, object{"casUrl": h.contentURL, "accessToken": "emulated", "exp": expires})
}

func (h *hub) redirect(w http.ResponseWriter, r *http.Request, s *shard) {
	w.Header().Set("X-Repo-Commit", commit)
	w.Header().Set("X-Linked-Etag", strconv.Quote(s.sha256))
	w.Header().Set("X-Linked-Size", strconv.Itoa(*shardBytes))
	http.Redirect(w, r, h.contentURL+"/ranges/"+s.path, http.StatusFound)
}

func (h *hub) reconstruction(w http.ResponseWriter, r *http.Request, s *shard) {
	asked := wanted(r)
	if asked.size() <= 0 {
		w.WriteHeader(http.StatusRequestedRangeNotSatisfiable)
		return
	}
	terms, xorbs := []object{}, object{}
	for at := asked.start; at < asked.end; {
		term := span{at, min(at-at%*termBytes+*termBytes, asked.end)}
		name := fmt.Sprintf("%x", sha256.Sum256(fmt.Append(nil, s.path, term)))
		chunks := object{"start": 0, "end": term.chunks()}
		terms = append(terms, object{"hash": name, "unpacked_length": term.size(), "range": chunks})
		xorbs[name] = []object{{
			"url":    fmt.Sprintf("%s/xorbs/%s/%d/%d", h.contentURL, s.path, term.start, term.end),
			"ranges": []object{{"chunks": chunks, "bytes": object{"start": 0, "end": term.xorbBytes() - 1}}},
		}}
		at = term.end
	}
	writeJSON(w, object{"offset_into_first_range": 0, "terms": terms, "xorbs": xorbs})
}

func plainRange(w http.ResponseWriter, r *http.Request, s *shard) {
	// Without hf_xet, that library falls back to this route, and the wrong client would be timed.
	if strings.Contains(r.UserAgent(), "hf_hub/") {
		http.Error(w, "huggingface_hub did not use Xet: install hf_xet", http.StatusBadRequest)
		return
	}
	asked, size := wanted(r), writeBytes
	if *plainRate > 0 {
		size = min(size, 1+int(*plainRate*shortestSleep.Seconds()))
	}
	send(w, asked, *shardBytes, s.pieces(asked, size), *plainRate)
}

func xorb(w http.ResponseWriter, r *http.Request, s *shard) {
	term := span{number(r.PathValue("start"), 0), number(r.PathValue("end"), 0)}
	send(w, span{0, term.xorbBytes()}, term.xorbBytes(), s.xorb(term), *xetRate)
}

// wanted returns the part of a file that a request's Range header names, or else all of it.
func wanted(r *http.Request) span {
	first, last, _ := strings.Cut(strings.TrimPrefix(r.Header.Get("Range"), "bytes="), "-")
	return span{number(first, 0), min(number(last, *shardBytes)+1, *shardBytes)}
}

func number(text string, otherwise int) int {
	if found, err := strconv.Atoi(text); err == nil {
		return found
	}
	return otherwise
}

// send responds with a part of some content, at a rate in bytes per second unless that is 0.
func send(w http.ResponseWriter, part span, wholeBytes int, pieces iter.Seq[[]byte], rate float64) {
	w.Header().Set("Content-Length", strconv.Itoa(part.size()))
	w.Header().Set("Content-Range", fmt.Sprintf("bytes %d-%d/%d", part.start, part.end-1, wholeBytes))
	w.WriteHeader(http.StatusPartialContent)
	due := time.Now()
	for piece := range pieces {
		if rate > 0 {
			if oldest := time.Now().Add(-credit); due.Before(oldest) {
				due = oldest
			}
			due = due.Add(time.Duration(float64(len(piece)) / rate * float64(time.Second)))
			if pause := time.Until(due); pause > shortestSleep {
				time.Sleep(pause)
			}
		}
		if _, err := w.Write(piece); err != nil {
			return
		}
	}
}

func writeJSON(w io.Writer, value any) {
	if err := json.NewEncoder(w).Encode(value); err != nil {
		log.Print(err)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// newCertificate returns one for 127.0.0.1, and its CA as PEM. hf_xet refuses a self-signed one.
func newCertificate() (tls.Certificate, string) {
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	from, to := time.Now().Add(-time.Hour), time.Now().Add(24*time.Hour)
	ca := &x509.Certificate{
		Subject: pkix.Name{CommonName: "bench"}, NotBefore: from, NotAfter: to,
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign, SubjectKeyId: []byte{1},
	}
	server := &x509.Certificate{
		Subject: pkix.Name{CommonName: "hub"}, NotBefore: from, NotAfter: to,
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
	}
	sign := func(template *x509.Certificate) []byte {
		return must(x509.CreateCertificate(rand.Reader, template, ca, key.Public(), key))
	}
	caPEM := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: sign(ca)})
	return tls.Certificate{Certificate: [][]byte{sign(server)}, PrivateKey: key}, string(caPEM)
}

func main() {
	flag.Parse()
	certificate, ca := newCertificate()
	config := &tls.Config{Certificates: []tls.Certificate{certificate}, DynamicRecordSizingDisabled: true}
	api := must(tls.Listen("tcp", "127.0.0.1:0", config))
	content := must(tls.Listen("tcp", "127.0.0.1:0", config))
	h := &hub{shards: newShards(), contentURL: "https://" + content.Addr().String()}
	go http.Serve(api, h.handler())
	go http.Serve(content, h.handler())
	files := object{}
	for _, s := range h.shards {
		files[s.path] = s.sha256
	}
	writeJSON(os.Stdout, object{
		"url": "https://" + api.Addr().String(), "ca": ca,
		"repository": repository, "commit": commit, "files": files,
	})
	io.Copy(io.Discard, os.Stdin)
}
