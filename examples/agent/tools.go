package main

import (
	"bufio"
	"context"
	"fmt"
	"net/http"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// toolFunc calls a tool and returns its output. It also passes each piece to onText as it arrives.
type toolFunc func(ctx context.Context, tool, in string, onText func(string) error) (string, error)

// callTool passes the step's idempotency key, so that the tool applies a repeated call only once.
func callTool(ctx context.Context, tool, in string, onText func(string) error) (string, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, *toolsURL+"/"+tool, strings.NewReader(in))
	if err != nil {
		return "", err
	}
	req.Header.Set("Idempotency-Key", flow.IdempotencyKey(ctx))
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return "", err
	}
	defer func() { _ = resp.Body.Close() }()
	if resp.StatusCode != http.StatusOK {
		err := fmt.Errorf("tool %s: %s", tool, resp.Status)
		if resp.StatusCode == http.StatusBadRequest { // a retry would send the same input
			return "", mongostore.Permanent(err)
		}
		return "", err
	}
	var out strings.Builder
	pieces := bufio.NewScanner(resp.Body)
	for pieces.Split(scanWholeRunes); pieces.Scan(); {
		out.Write(pieces.Bytes())
		if err := onText(pieces.Text()); err != nil {
			return "", err
		}
	}
	return out.String(), pieces.Err()
}

// scanWholeRunes returns the text that has arrived, except a partial character, which JSON cannot encode.
func scanWholeRunes(data []byte, atEOF bool) (n int, text []byte, _ error) {
	for n < len(data) && (atEOF || utf8.FullRune(data[n:])) {
		_, size := utf8.DecodeRune(data[n:])
		n += size
		text = data[:n]
	}
	return n, text, nil
}

// simulateTool types its output in about two seconds.
func simulateTool(ctx context.Context, tool, in string, onText func(string) error) (string, error) {
	out := tool + "(" + in + ")"
	for _, char := range out {
		select {
		case <-ctx.Done():
			return "", ctx.Err()
		case <-time.After(2 * time.Second / time.Duration(len(out))):
		}
		if err := onText(string(char)); err != nil {
			return "", err
		}
	}
	return out, nil
}
