// What Go's verifiers say of a ledger. Each line of the input is a question in JSON, and gets one answer.
package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"io"
	"log"
	"os"

	"filippo.io/torchwood"
	"golang.org/x/mod/sumdb/note"
	"golang.org/x/mod/sumdb/tlog"
)

type question struct {
	Ask, Key, Text, Policy, URL string
	At, Size                    int64
	Hash, Root, Data, Proof     []byte
	Hashes                      [][]byte
}

type answer struct {
	Refusal string `json:"refusal"`
	Value   any    `json:"value"`
}

func main() {
	in, err := io.ReadAll(os.Stdin)
	if err != nil {
		log.Fatal(err)
	}
	out := json.NewEncoder(os.Stdout)
	for line := range bytes.Lines(in) {
		var q question
		if err := json.Unmarshal(line, &q); err != nil {
			log.Fatal(err)
		}
		value, err := ask(q)
		a := answer{Value: value}
		if err != nil {
			a.Refusal = err.Error()
		}
		out.Encode(a)
	}
}

func ask(q question) (any, error) {
	var hashes []tlog.Hash
	for _, each := range q.Hashes {
		hashes = append(hashes, tlog.Hash(each))
	}
	switch q.Ask {
	case "inclusion":
		return nil, tlog.CheckRecord(hashes, q.Size, tlog.Hash(q.Root), q.At, tlog.RecordHash(q.Data))
	case "consistency":
		return nil, tlog.CheckTree(hashes, q.Size, tlog.Hash(q.Root), q.At, tlog.Hash(q.Hash))
	case "sign":
		signer, err := note.NewSigner(q.Key)
		if err != nil {
			return nil, err
		}
		signed, err := note.Sign(&note.Note{Text: q.Text}, signer)
		return string(signed), err
	case "receipt":
		return nil, receipt(q.Data, q.Proof, policyOf(q))
	case "entries":
		return entries(q.URL, policyOf(q))
	}
	log.Fatalf("no such question: %q", q.Ask)
	return nil, nil
}

// A policy that cannot be read must not pass for a refused proof.
func policyOf(q question) torchwood.Policy {
	policy, err := torchwood.ParsePolicy([]byte(q.Policy))
	if err != nil {
		log.Fatal(err)
	}
	return policy
}

// The entry of an event is SHA-256(SHA-256(extra) + data).
func receipt(data, proof []byte, policy torchwood.Policy) error {
	extra, err := torchwood.ProofExtraData(proof)
	if err != nil {
		return err
	}
	inner := sha256.Sum256(extra)
	entry := sha256.Sum256(append(inner[:], data...))
	return torchwood.VerifyProof(policy, tlog.RecordHash(entry[:]), proof)
}

// Each entry of the latest checkpoint. The client checks them, and the tiles, against its root.
func entries(url string, policy torchwood.Policy) (all [][]byte, err error) {
	fetcher, err := torchwood.NewTileFetcher(url)
	if err != nil {
		return nil, err
	}
	signed, fetching := fetcher.ReadEndpoint(context.Background(), "checkpoint")
	checkpoint, _, verifying := torchwood.VerifyCheckpoint(signed, policy)
	client, err := torchwood.NewClient(fetcher)
	if err = errors.Join(fetching, verifying, err); err != nil {
		return nil, err
	}
	for _, entry := range client.AllEntries(context.Background(), checkpoint.Tree, 0) {
		all = append(all, entry)
	}
	return all, client.Err()
}
