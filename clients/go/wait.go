package dray

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	apiv1 "dray/api/v1"
)

// ErrDeployFailed is wrapped by Wait's error if a service will not converge.
var ErrDeployFailed = errors.New("the deployment failed")

// The manager's longest timeout, since the caller's context ends a wait.
const waitTimeoutSeconds = 365 * 86400.0

// Wait follows a deployment until all its services have converged, across manager failures. It
// returns an error wherever `dray up` would fail, or when ctx ends. Give ctx a deadline: a service
// that fits on no node waits forever.
func (c *Client) Wait(ctx context.Context, applied *apiv1.ApplyComposeResponse) error {
	request := &apiv1.WaitRequest{Query: &apiv1.WaitQuery{
		Project:  applied.Project,
		Changes:  applied.Services,
		Revision: applied.Revision,
		Kind:     apiv1.WriteKind_WRITE_KIND_DEPLOYMENT,
		TimeoutS: new(waitTimeoutSeconds),
	}}
	pending := map[string]string{}
	for {
		result, err := c.follow(ctx, request, pending)
		switch {
		case result.GetOutcome() == apiv1.WaitOutcome_WAIT_OUTCOME_CONVERGED:
			return nil
		case result != nil:
			lines := append([]string{result.Message}, result.Reasons...)
			return fmt.Errorf("%w: %s", ErrDeployFailed, strings.Join(lines, "; "))
		case ctx.Err() == nil && err != io.EOF && !shouldRetry(err):
			return err
		case !waitForRetry(ctx):
			reasons := strings.Join(slices.Sorted(maps.Values(pending)), "; ")
			if request.Position == nil {
				reasons = "no leader has reported"
			}
			return fmt.Errorf("%s has not converged: %s: %w", applied.Project, reasons, ctx.Err())
		}
	}
}

// follow makes one call. It keeps the request's position, and what each pending service lacks.
func (c *Client) follow(ctx context.Context, request *apiv1.WaitRequest, pending map[string]string) (*apiv1.WaitResult, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	responses, err := c.ClusterServiceClient.Wait(ctx, request)
	if err != nil {
		return nil, err
	}
	for {
		response, err := responses.Recv()
		if err != nil || response.Result != nil {
			return response.GetResult(), err
		}
		request.Position = response.Position
		for _, row := range response.Services {
			pending[row.Service] = strings.Join(append([]string{row.Service}, row.Problems...), ": ")
			if row.Outcome == apiv1.WaitOutcome_WAIT_OUTCOME_CONVERGED {
				delete(pending, row.Service)
			}
		}
	}
}
